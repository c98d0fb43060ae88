# Needs csi-controller.yaml, and the custom resource definitions and the snapshot controller of the Kubernetes
# project's external-snapshotter.
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: blockstore
driver: blockstore.csi
deletionPolicy: Delete
