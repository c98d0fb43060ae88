"""A builder for control plane transactions."""

from __future__ import annotations

from blockstore.codec.files.control_record import ControlRecord, CounterRecord, Transaction, encode_record
from blockstore.codec.messages import Compare
from blockstore.control.state.views import Views, counter_key
from blockstore.ids import RequestId


class TransactionBuilder:
    """Collects the puts and deletes of a transaction and the key revisions that it depends on."""

    def __init__(self, views: Views) -> None:
        self._views = views
        self._compares: dict[str, int] = {}
        self._puts: dict[str, bytes] = {}
        self._deletes: list[str] = []

    def rely_on(self, key: str, revision: int | None = None) -> None:
        """Make the transaction conflict unless `key` is still at `revision` (default: its current one)."""
        self._compares[key] = self._views.modified(key) if revision is None else revision

    def put(self, key: str, record: ControlRecord) -> None:
        """Add a write of the record, on the condition that the key has not changed."""
        self.rely_on(key)
        self._puts[key] = encode_record(record)

    def delete(self, key: str) -> None:
        """Add a deletion of the key, without adding a condition on its revision."""
        self._deletes.append(key)

    def include(self, other: Transaction | None) -> None:
        """Add the conditions and changes of a transaction that was built from the same state."""
        if other is not None:
            self._compares.update((compare.key, compare.revision) for compare in other.compares)
            self._puts.update(other.puts)
            self._deletes += other.deletes

    def take_ids(self, counter: str, n: int) -> range:
        """Allocate `n` consecutive IDs by advancing a counter in this transaction."""
        first = self._views.next_id(counter)
        self.put(counter_key(counter), CounterRecord(first + n))
        return range(first, first + n)

    def finish(self, request: RequestId) -> Transaction:
        """Return the transaction with the collected compares, puts and deletes, without submitting it."""
        compares = tuple(Compare(key, revision) for key, revision in self._compares.items())
        return Transaction(request, compares, tuple(self._puts.items()), tuple(self._deletes))
