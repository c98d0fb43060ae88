"""A fragment that lost its end in a crash is rebuilt, although its chunk was open during the listing."""

from __future__ import annotations

from collections import Counter

import pytest
import trio

from blockstore.errors import PreconditionFailed
from blockstore.ids import ChunkId, DiskId, KiB, MiB
from blockstore.volume.chunks.table import DATA
from tests.integration.simulation.test_damaged_replica import boot
from tests.integration.simulation.test_first_inventory import before_listings
from tests.integration.simulation.test_hibernation import owner_of, service_of, until
from tests.support.simulation.fragment_files import read_fragment_files
from tests.support.simulation.scenario import SimScenario, run

SETTINGS: dict[str, int | float] = {
    "CHUNK_BYTES_MAX": 1 * MiB,  # All puts fit into one data chunk.
    "LOST_AFTER_SECONDS": 600.0,
    "SESSION_IDLE_SECONDS": 600.0,  # The client's chunk is not sealed because its session expires.
    "FIRST_CHUNK_SECONDS": 10.0,  # The disks are listed before the takeover's lengths are journaled.
}
LAST_VALUE = b"last" * 5 * KiB


class DataFragment:
    """One member's fragment of the client's open data chunk."""

    def __init__(self, scenario: SimScenario) -> None:
        [(chunk, entry)] = service_of(scenario).state.chunks.open_chunks(DATA)
        self._scenario = scenario
        self._chunk: ChunkId = chunk
        self.disk_id: DiskId = entry.placement.disks[1]
        node = scenario.cluster.node(self.disk_id)  # A node's only disk has its ID.
        self._disk = node.machine.disk(node.node_file.disks[0].directory)
        self._backup = self._disk.backup()

    def damage(self, kind: str) -> None:
        """Remove the last append, which must be the only one since this object was created."""
        file = read_fragment_files(self._disk, self.disk_id)[self._chunk]
        if kind == "older":
            self._disk.restore_file(file.name, self._backup)
        else:
            file.flip_last_record()

    def is_sealed_in_table(self) -> bool:
        if not self._scenario.watch._serving():
            return False
        entry = service_of(self._scenario).state.chunks.find(self._chunk)
        return entry is not None and entry.length > 0


def crash(scenario: SimScenario) -> None:
    for sim_node in scenario.cluster.nodes:
        scenario.cluster.kill(sim_node, power=False)


@pytest.mark.parametrize(("policy", "damage"), [("replicated(3)", "flipped"), ("ec(2,1)", "older")])
def test_chunk_is_sealed_while_its_short_fragment_is_listed(
    monkeypatch: pytest.MonkeyPatch, policy: str, damage: str
) -> None:
    async def script(scenario: SimScenario) -> None:
        fragment, n_listings = DataFragment(scenario), Counter[DiskId]()

        async def delay_until_sealed(disk: DiskId) -> None:
            n_listings[disk] += 1
            if disk == fragment.disk_id and n_listings[disk] == 2:  # The first listing is always repeated.
                assert not fragment.is_sealed_in_table()
                await until(fragment.is_sealed_in_table)
            elif disk == fragment.disk_id and n_listings[disk] == 3:
                assert disk in service_of(scenario).repair._examiner.unverified

        await scenario.bucket.put("last", LAST_VALUE)
        crash(scenario)
        fragment.damage(damage)
        before_listings(monkeypatch, delay_until_sealed)
        await boot(scenario)
        await until(fragment.is_sealed_in_table)
        await scenario.settled()
        assert await scenario.bucket.get("last") == LAST_VALUE

    run(policy, 3, script, SETTINGS, is_monitored=True)


@pytest.mark.parametrize("crashes_again", [False, True])
def test_fragment_has_all_referenced_data_but_is_shorter_than_the_seal(crashes_again: bool) -> None:
    async def script(scenario: SimScenario) -> None:
        fragment = DataFragment(scenario)
        with pytest.raises(PreconditionFailed):  # The value is written, but nothing refers to it.
            await scenario.bucket.put("1", LAST_VALUE, if_etag=(await scenario.bucket.stat("0")).etag)
        crash(scenario)
        fragment.damage("flipped")
        await boot(scenario)
        if crashes_again:
            await until(scenario.watch._serving)
            await trio.sleep(0.1)  # The other members receive their seal requests.
            assert not fragment.is_sealed_in_table()
            crash(scenario)
            await boot(scenario)
        await until(fragment.is_sealed_in_table)
        await scenario.settled()
        assert await scenario.has_all_values()

    run("replicated(3)", 3, script, SETTINGS, is_monitored=True)


def test_complete_fragments_verify_their_disks_although_a_seal_overtook_the_listing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def script(scenario: SimScenario) -> None:
        await scenario.settled()
        await scenario.bucket.put("last", LAST_VALUE)
        fragment, owner = DataFragment(scenario), owner_of(scenario)
        scenario.cluster.kill(owner, power=False)
        before_listings(monkeypatch, lambda _: until(fragment.is_sealed_in_table))
        await scenario.bucket.put("later", b"value")  # A hibernating volume lists its disks again anyway.
        await until(lambda: not service_of(scenario).repair.is_verifying)
        assert service_of(scenario).repair._examiner.unverified == {owner.number}

    run("ec(4,2)", 6, script, SETTINGS)


def test_new_damage_is_not_mistaken_for_repaired_damage() -> None:
    async def script(scenario: SimScenario) -> None:
        examiner, disk = service_of(scenario).repair._examiner, DiskId(1)
        await examiner._examine_for(disk, (0, 2))
        assert not examiner.doubtful({disk: 2})
        assert not examiner.doubtful({disk: 1})
        assert examiner.doubtful({disk: 2}) == {disk}

    run("replicated(3)", 3, script, SETTINGS)
