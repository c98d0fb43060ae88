# Creates, expands, snapshots and deletes volumes for claims. Apply csi.yaml first. See docs/guides/kubernetes.md.
#
# Copy these images of the Kubernetes project to your registry:
#   sig-storage/csi-provisioner:v5.2.0, sig-storage/csi-resizer:v1.13.2, sig-storage/csi-snapshotter:v8.6.0
# Snapshotter 8.2.0 stalls a deletion for 15 minutes after an outage of the store.
apiVersion: v1
kind: ServiceAccount
metadata: { name: blockstore-csi-controller, namespace: blockstore-csi }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: blockstore-csi-controller
rules:
  - { apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, patch, delete] }
  - { apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch, update] }
  - { apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [patch] }
  - { apiGroups: [""], resources: [nodes, pods], verbs: [get, list, watch] }
  - { apiGroups: [""], resources: [events], verbs: [list, watch, create, update, patch] }
  - apiGroups: [storage.k8s.io]
    resources: [storageclasses, csinodes, volumeattributesclasses]
    verbs: [get, list, watch]
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshots, volumesnapshotclasses]
    verbs: [get, list, watch]
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshotcontents]
    verbs: [get, list, watch, update, patch]
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshotcontents/status]
    verbs: [update, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: blockstore-csi-controller
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: blockstore-csi-controller }
subjects:
  - { kind: ServiceAccount, name: blockstore-csi-controller, namespace: blockstore-csi }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: { name: blockstore-csi-leases, namespace: blockstore-csi }
rules:
  - { apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, list, watch, create, update, delete] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: { name: blockstore-csi-leases, namespace: blockstore-csi }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: blockstore-csi-leases }
subjects:
  - { kind: ServiceAccount, name: blockstore-csi-controller, namespace: blockstore-csi }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: blockstore-csi-controller, namespace: blockstore-csi }
spec:
  replicas: 1  # the sidecars elect their leaders separately, so more replicas would act concurrently
  strategy: { type: Recreate }
  selector:
    matchLabels: { app: blockstore-csi-controller }
  template:
    metadata:
      labels: { app: blockstore-csi-controller }
    spec:
      serviceAccountName: blockstore-csi-controller
      priorityClassName: system-cluster-critical
      enableServiceLinks: false
      nodeSelector: { kubernetes.io/os: linux }
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: controller
          image: registry.invalid/blockstore:0.7.0  # replace with the image in your registry
          args: [blockstore-container, client, /key/controller.pem, csi, controller, --socket=/csi/csi.sock]
          envFrom:
            - configMapRef: { name: blockstore-csi }
          resources:
            requests: { cpu: 10m, memory: 128Mi }
          securityContext: &restricted
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: socket, mountPath: /csi }
            - { name: key, mountPath: /key, readOnly: true }
            - { name: tmp, mountPath: /tmp }
        - name: provisioner
          image: registry.invalid/csi-provisioner:v5.2.0  # replace with the image in your registry
          args: [--csi-address=/csi/csi.sock, --leader-election, --timeout=120s]
          securityContext: *restricted
          volumeMounts:
            - { name: socket, mountPath: /csi }
        - name: resizer
          image: registry.invalid/csi-resizer:v1.13.2  # replace with the image in your registry
          args: [--csi-address=/csi/csi.sock, --leader-election, --timeout=120s, --handle-volume-inuse-error=false]
          securityContext: *restricted
          volumeMounts:
            - { name: socket, mountPath: /csi }
        - name: snapshotter  # remove it if the cluster lacks the VolumeSnapshot resources
          image: registry.invalid/csi-snapshotter:v8.6.0  # replace with the image in your registry
          args: [--csi-address=/csi/csi.sock, --leader-election, --timeout=120s]
          securityContext: *restricted
          volumeMounts:
            - { name: socket, mountPath: /csi }
      volumes:
        - name: socket
          emptyDir: {}
        - name: key  # 288 is mode 0440
          secret: { secretName: blockstore-csi-controller, defaultMode: 288 }
        - name: tmp
          emptyDir: { medium: Memory }
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: blockstore
provisioner: blockstore.csi
allowVolumeExpansion: true
reclaimPolicy: Delete  # deleting a claim deletes its tree; `Retain` keeps it
# parameters: { policy: "ec(4,2)" }
