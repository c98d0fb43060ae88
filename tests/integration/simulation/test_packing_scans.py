"""One scan of the index serves many packing passes."""

import trio

from blockstore.ids import KiB
from blockstore.volume.lsm.versioned_map import VersionedMap
from tests.support.simulation.scenario import run

SETTINGS = {"ROUND_BYTES_MAX": 1, "GAIN_BYTES_MIN": 1, "PACK_POLL_SECONDS": 10.0}
KEPT = {f"v{number}": bytes([number]) * 18 * KiB for number in range(0, 32, 4)}


async def thin_out(case):
    """Leave one value in each of eight chunks, and return the chunks."""
    for number in range(33):
        await case.bucket.put(f"v{number}", bytes([number]) * (22 if number % 4 else 18) * KiB)
    await case.bucket.delete_many([f"v{number}" for number in range(32) if number % 4])
    index = case.service("x").state.map
    return {index.find(name.encode()).extents[0].chunk for name in KEPT}


def test_eight_passes_need_one_scan(monkeypatch):
    starts, scan = [], VersionedMap.references_to
    monkeypatch.setattr(VersionedMap, "references_to", lambda *args: starts.append(args[2]) or scan(*args))

    async def script(case):
        chunks = await thin_out(case)
        assert len(chunks) == 8
        await trio.sleep(90)
        assert not any(map(case.service("x").state.chunks.find, chunks))
        assert starts == [b""]
        assert {name: await case.bucket.get(name) for name in KEPT} == KEPT

    run("replicated(1)", 1, script, SETTINGS)


def test_copy_made_after_the_scan_moves_too():
    async def script(case):
        chunks = await thin_out(case)
        await trio.sleep(15)
        await case.bucket.copy("v28", "copy")
        await trio.sleep(75)
        assert not any(map(case.service("x").state.chunks.find, chunks))
        assert await case.bucket.get("copy") == KEPT["v28"]

    run("replicated(1)", 1, script, SETTINGS)
