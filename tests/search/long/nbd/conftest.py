from tests.system.nbd.conftest import cluster, name, namespace, own_door, store
from tests.system.nbd.test_pauses import writer

__all__ = ["cluster", "name", "namespace", "own_door", "store", "writer"]
