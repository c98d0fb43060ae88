# A single-node S3 server. See docs/operating/containers.md.
# Not tested with Docker: `make containers` runs this service with runc.
name: blockstore-s3

services:
  s3:
    image: blockstore:0.7.0
    pull_policy: never  # a public image with this name is not from this project
    environment:
      S3_ACCESS_KEY: admin
      S3_SECRET_KEY: ${S3_SECRET_KEY:?Choose a secret of at least 8 characters}
      S3_BUCKETS: uploads
      BLOCKSTORE: /data/store  # for `docker compose exec s3 blockstore ...`
    ports: ["127.0.0.1:9000:9000", "127.0.0.1:9001:9001"]  # S3 and the web UI, both without TLS
    volumes: ["data:/data"]
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    tmpfs: [/tmp]
    ulimits: { nofile: 65536, core: 0 }  # a core dump would contain secrets
    stop_grace_period: 60s
    restart: unless-stopped

volumes:
  data: {}
