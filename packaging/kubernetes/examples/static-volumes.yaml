# Existing trees as volumes: the snapshot `v1` of the tree `images`, and the tree `checkpoints`.
# Kubernetes requires a size, but it has no effect here. Set a quota on the tree instead.
apiVersion: v1
kind: PersistentVolume
metadata:
  name: images-v1
spec:
  accessModes: [ReadOnlyMany]
  capacity: { storage: 1Ti }
  storageClassName: ""
  persistentVolumeReclaimPolicy: Retain
  claimRef: { namespace: default, name: images-v1 }  # no other claim may bind it
  csi: { driver: blockstore.csi, volumeHandle: images@v1 }
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: { name: images-v1, namespace: default }
spec:
  accessModes: [ReadOnlyMany]
  resources:
    requests: { storage: 1Ti }
  storageClassName: ""
  volumeName: images-v1
---
apiVersion: v1
kind: PersistentVolume
metadata:
  name: checkpoints
spec:
  accessModes: [ReadWriteMany]
  capacity: { storage: 100Gi }
  storageClassName: ""
  persistentVolumeReclaimPolicy: Retain
  claimRef: { namespace: default, name: checkpoints }
  csi: { driver: blockstore.csi, volumeHandle: checkpoints }
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: { name: checkpoints, namespace: default }
spec:
  accessModes: [ReadWriteMany]
  resources:
    requests: { storage: 100Gi }
  storageClassName: ""
  volumeName: checkpoints
