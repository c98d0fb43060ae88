# The CSI driver on every node. This is enough for static volumes. See docs/guides/kubernetes.md.
apiVersion: v1
kind: Namespace
metadata:
  name: blockstore-csi
  labels: { pod-security.kubernetes.io/enforce: privileged }
---
apiVersion: v1
kind: ConfigMap
metadata: { name: blockstore-csi, namespace: blockstore-csi }
data:  # the store of blockstore.yaml in the namespace `default`
  BLOCKSTORE: "tcp://blockstore-0.blockstore.default.svc:7440,blockstore-1.blockstore.default.svc:7440,blockstore-2.blockstore.default.svc:7440"
---
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: blockstore.csi
spec:
  attachRequired: false
  podInfoOnMount: false
  fsGroupPolicy: File  # the driver applies fsGroup itself, and only to the root directory
  volumeLifecycleModes: [Persistent]
---
# The node plugin mounts and unmounts. It has no credential and never connects to the store.
apiVersion: apps/v1
kind: DaemonSet
metadata: { name: blockstore-csi-node, namespace: blockstore-csi }
spec:
  selector:
    matchLabels: { app: blockstore-csi-node }
  template:
    metadata:
      labels: { app: blockstore-csi-node }
    spec:
      priorityClassName: system-node-critical
      terminationGracePeriodSeconds: 600  # it exits as soon as a mounter holds its mounts
      automountServiceAccountToken: false
      enableServiceLinks: false
      nodeSelector: { kubernetes.io/os: linux }
      tolerations:
        - operator: Exists
      containers:
        - name: node
          image: registry.invalid/blockstore:0.7.0  # replace with the image in your registry
          args:
            - blockstore
            - csi
            - node
            - --node=$(NODE)
            - --socket=/var/lib/kubelet/plugins/blockstore.csi/csi.sock
            - --registration-socket=/var/lib/kubelet/plugins_registry/blockstore.csi-reg.sock
            - --state=/state
          env:
            - { name: NODE, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
          resources:
            requests: { cpu: 10m, memory: 64Mi }
          securityContext:
            privileged: true
            runAsUser: 0
            runAsGroup: 0
            readOnlyRootFilesystem: true
          volumeMounts:  # the kubelet's directory must have the same path as on the host
            - { name: kubelet, mountPath: /var/lib/kubelet, mountPropagation: Bidirectional }
            - { name: state, mountPath: /state, readOnly: true }
      volumes:
        - name: kubelet
          hostPath: { path: /var/lib/kubelet, type: Directory }
        - name: state
          hostPath: { path: /var/lib/blockstore-csi, type: DirectoryOrCreate }
---
# The mounter serves the mounts, with one process for each volume that is in use on the node.
apiVersion: apps/v1
kind: DaemonSet
metadata: { name: blockstore-csi-mounter, namespace: blockstore-csi }
spec:
  updateStrategy: { type: OnDelete }  # replacing a mounter pauses the volumes of its node
  selector:
    matchLabels: { app: blockstore-csi-mounter }
  template:
    metadata:
      labels: { app: blockstore-csi-mounter }
    spec:
      priorityClassName: system-node-critical
      terminationGracePeriodSeconds: 600  # it stores everything, and exits as soon as a plugin holds its mounts
      automountServiceAccountToken: false
      enableServiceLinks: false
      nodeSelector: { kubernetes.io/os: linux }
      tolerations:
        - operator: Exists
      securityContext:
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: { type: RuntimeDefault }
      initContainers:
        - name: own-state  # the kubelet creates the directory for root
          image: registry.invalid/blockstore:0.7.0  # replace with the image in your registry
          args: [/opt/blockstore/bin/python, -c, "import os; os.chown('/state', 10001, 10001)"]
          securityContext:
            runAsUser: 0
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: { drop: [ALL], add: [CHOWN] }
          volumeMounts:
            - { name: state, mountPath: /state }
      containers:
        - name: mounter
          image: registry.invalid/blockstore:0.7.0  # replace with the image in your registry
          args: [blockstore-container, client, /key/mounter.pem, csi, mounter, --state=/state]
          envFrom:
            - configMapRef: { name: blockstore-csi }
          readinessProbe:  # fails, with the reason, while the mounter cannot serve a volume of its node
            exec:
              command:
                - /opt/blockstore/bin/python
                - -ISc
                - |
                  import socket, sys
                  probe = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
                  probe.connect(sys.argv[1])
                  answer = probe.recv(8192).decode(errors="replace")
                  sys.exit(0 if answer == "ready" else answer)
                - /state/ready.sock
            periodSeconds: 5
            timeoutSeconds: 5
          resources:  # no memory limit, because exceeding it would kill the servers of all volumes
            requests: { cpu: 100m, memory: 512Mi }
          securityContext:
            runAsNonRoot: true
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: state, mountPath: /state }
            - { name: key, mountPath: /key, readOnly: true }
            - { name: tmp, mountPath: /tmp }
      volumes:
        - name: state
          hostPath: { path: /var/lib/blockstore-csi, type: DirectoryOrCreate }
        - name: key  # 288 is mode 0440
          secret: { secretName: blockstore-csi-mounter, defaultMode: 288 }
        - name: tmp
          emptyDir: { medium: Memory }
