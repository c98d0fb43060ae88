"""The client's cache of value locations, and the read leases that validate it."""

from blockstore.client.reads.location_cache import LOCATIONS_MAX, LocationCache
from blockstore.codec.messages import Entry, Extent
from blockstore.ids import ChunkId, VolumeId

CHUNK = ChunkId(VolumeId(1), 1, 1)


def entry_of(key, sequence, n_extents=1):
    extents = tuple(Extent(CHUNK, 100 * part, 100, 100, 7) for part in range(n_extents))
    return Entry(key, sequence, b"", 100 * n_extents, 7, extents)


def current_sequences(cache, keys, now):
    """Return the sequences that are known to be current, by key index."""
    cached = enumerate(map(cache.find, keys))
    return {
        index: location.entry.sequence
        for index, location in cached
        if location and cache.is_current(location, now)
    }


def test_location_is_trusted_during_read_lease():
    cache = LocationCache()
    cache.note(b"x", entry_of(b"x", 5), {}, changed=5)
    assert current_sequences(cache, [b"x"], 10.0) == {}, "nothing was promised"
    cache.record_lease(10.0, changed=5, seconds=1.0)
    assert current_sequences(cache, [b"other", b"x"], 10.9) == {1: 5}
    assert cache.is_current(cache.find(b"x"), 10.9)
    assert current_sequences(cache, [b"x"], 11.0) == {}, "the promise is over"
    assert not cache.is_current(cache.find(b"x"), 11.0)


def test_change_invalidates_older_locations():
    cache = LocationCache()
    cache.note(b"x", entry_of(b"x", 5), {}, changed=5)
    cache.record_lease(10.0, changed=6, seconds=1.0)
    cache.note(b"y", entry_of(b"y", 4), {}, changed=6)
    assert current_sequences(cache, [b"x", b"y"], 10.1) == {1: 4}
    assert not cache.is_current(cache.find(b"x"), 10.1)
    cache.note(b"x", entry_of(b"x", 6), {}, changed=6)
    assert current_sequences(cache, [b"x", b"y"], 10.1) == {0: 6, 1: 4}


def test_response_without_lease_keeps_existing_lease():
    cache = LocationCache()
    cache.note(b"x", entry_of(b"x", 5), {}, changed=5)
    cache.record_lease(10.0, changed=5, seconds=1.0)
    cache.record_lease(10.1, changed=5, seconds=0.0)
    assert current_sequences(cache, [b"x"], 10.5) == {0: 5}


def test_cache_is_bounded_and_holds_only_single_extents():
    cache = LocationCache()
    cache.note(b"x", entry_of(b"x", 5, n_extents=2), {}, changed=5)
    cache.note(b"empty", entry_of(b"empty", 5, n_extents=0), {}, changed=5)
    assert cache.find(b"x") is cache.find(b"empty") is None
    for number in range(2 * LOCATIONS_MAX + 2):
        cache.note(b"%d" % number, entry_of(b"", 5), {}, changed=5)
    assert cache.find(b"0") is None
    assert cache.find(b"%d" % (2 * LOCATIONS_MAX + 1)) is not None
