# Not tested with Docker: `make containers` runs these services with runc. See docs/operating/containers.md.
name: blockstore

x-node: &node
  image: blockstore:0.7.0
  pull_policy: never  # a public image with this name is not from this project
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  tmpfs: [/tmp]
  ulimits: { nofile: 65536, core: 0 }  # a core dump would contain private keys
  stop_grace_period: 60s
  restart: unless-stopped

x-cluster: &cluster
  BLOCKSTORE: tcp://node-1:7440,node-2:7440,node-3:7440
  NODE_FIRST: node-1:7440

services:
  node-1:
    <<: *node
    environment:
      <<: *cluster
      NODE_ADVERTISE: node-1:7440
      NODE_JOIN_FILE: /join/node-1.pem
      BLOCKSTORE_CREDENTIALS: /data/admin.pem  # for `docker compose exec node-1 blockstore ...`
    volumes: ["data-1:/data", "join:/join"]
  node-2:
    <<: *node
    environment:
      <<: *cluster
      NODE_ADVERTISE: node-2:7440
      NODE_JOIN_FILE: /join/node-2.pem
    volumes: ["data-2:/data", "join:/join"]
  node-3:
    <<: *node
    environment:
      <<: *cluster
      NODE_ADVERTISE: node-3:7440
      NODE_JOIN_FILE: /join/node-3.pem
    volumes: ["data-3:/data", "join:/join"]

volumes:
  data-1: {}
  data-2: {}
  data-3: {}
  join: {}  # each node deletes its join credential after joining
