"""A Container Storage Interface (CSI) driver that offers file trees as Kubernetes volumes."""
