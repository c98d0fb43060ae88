"""A bounded cache that retains the most recently stored keys."""

from __future__ import annotations

from collections import OrderedDict


class BoundedDict[K, V](OrderedDict[K, V]):
    """A dict that evicts the least recently stored key. Storing a key again makes it the newest."""

    def __init__(self, keys_max: int) -> None:
        super().__init__()
        self._keys_max = keys_max

    def keep(self, key: K, value: V) -> None:
        self[key] = value
        self.move_to_end(key)
        if len(self) > self._keys_max:
            self.popitem(last=False)
