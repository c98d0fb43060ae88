"""Every fact that status may list, in full: an operator goes by its numbers, its names and its advice."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from blockstore import config
from blockstore.codec.files.control_record import BackupRunRecord
from blockstore.codec.messages import Fact, NoteBackup, RepairFacts, SetBackupSchedule, SetSchedule
from blockstore.control.backups import note_backup, set_backup_schedule
from blockstore.control.departures import Departure, change_node, departure_transaction, remove_node
from blockstore.control.health.health import CODES, Health, assess
from blockstore.control.health.health_facts import Heard
from blockstore.control.health.safety import NodeFacts
from blockstore.control.scheduling import set_schedule
from blockstore.control.state.draft import Draft
from blockstore.control.state.group_table import parity_of
from blockstore.control.state.views import backup_run_key
from blockstore.ids import DiskId, GiB, MiB, NodeId, VolumeId
from tests.unit.control.cluster_state import Cluster, told_by_owners
from tests.unit.control.test_assignment import with_journal
from tests.unit.control.test_health import look, observed

ALL = (1, 2, 3, 4, 5)
V, W = VolumeId(1), VolumeId(2)


def five(*, disks: int = 1, policy: str = "replicated(3)") -> Cluster:
    """Nodes, of which two own a bucket each."""
    cluster = Cluster(5, disks)
    for owner, name in enumerate(("v", "w"), 1):
        cluster.create(name, policy)
        with_journal(cluster, name, owner, (1, 2, 3))
    return cluster


def leave(cluster: Cluster, node: int, state: str) -> None:
    cluster.apply(change_node(cluster.views, node=NodeId(node), state=state, request=cluster.requests.next()))


def of(health: Health, code: str) -> dict[str, Fact]:
    """By what they are about."""
    return {fact.subject: fact for fact in health.facts if fact.code == code}


def words(fact: Fact) -> tuple[str, ...]:
    return fact.severity, fact.what, fact.meaning, fact.doing, fact.advice


def test_a_node_that_is_down() -> None:
    found = of(look(five(), 4, 5, voters=ALL), "node-down")
    assert found.keys() == {"4", "5"}
    assert found["4"].since == 5.0
    assert words(found["4"]) == (
        "danger",
        "Node 4 (127.0.0.1:7004) does not answer.",
        "Every chunk with a fragment there has one fewer than promised. 0 more failures cannot lose data.",
        (
            "Its volumes get other owners, and new chunks avoid it. If it stays away, what it had is made "
            "anew on others: after 10 min, or 1 if the next failure may lose data."
        ),
        "Start it again: its fragments count as soon as it is back.",
    )
    one = of(look(five(), 5, voters=ALL), "node-down")["5"]
    assert (one.severity, "1 more failure cannot lose data." in one.meaning) == ("warning", True)


def test_what_cannot_be_read_is_said_where_it_is_caused() -> None:
    for fact in of(look(five(), 1, 2, 3, voters=(3, 4, 5), leader=4), "node-down").values():
        assert fact.severity == "danger"
        assert fact.meaning.endswith("than promised. Some chunks have too few left to be read.")
    unknown = look(five(), 1, voters=ALL)  # whose volume nobody serves yet
    assert [fact.meaning for fact in of(unknown, "node-down").values()] == [
        "Every chunk with a fragment there has one fewer than promised."
    ]


def test_a_node_that_is_given_up() -> None:
    cluster = five()
    gone = cluster.views.disks_of(NodeId(5))
    cluster.apply(departure_transaction(cluster.views, Departure(lost=gone), cluster.requests.next()))
    chunks = {"v": (((1, 2, 3), 2),), "w": (((1, 2, 3), 2),)}
    done = of(look(cluster, 5, chunks=chunks, voters=ALL), "node-down")["5"]
    assert words(done) == (
        "warning",
        "Node 5 (127.0.0.1:7005) does not answer, and is not waited for any more.",
        "What it had is on others. 2 more failures cannot lose data.",
        "Nothing is left to do.",
        "Start it again, or say that it is gone: `blockstore node remove 5`.",
    )
    told = {
        1: NodeFacts(repairs=(RepairFacts(V, 1_200, GiB, 0, MiB),)),
        2: NodeFacts(repairs=(RepairFacts(W, 34, GiB, 0, MiB),)),
    }
    going_on = of(look(cluster, 5, chunks=chunks, told=told, voters=ALL), "node-down")["5"]
    assert going_on.meaning.startswith("Not all that it had is on others yet.")
    assert going_on.doing == "1,234 fragments are left to be made."


def test_a_node_that_never_ran() -> None:
    cluster = five()
    cluster.join(6, started=False)
    assert words(of(look(cluster, 6, voters=ALL), "node-down")["6"]) == (
        "warning",
        "Node 6 (127.0.0.1:7006) has joined, and was never started.",
        "Nothing is on it.",
        "It gets data when it runs.",
        "Start it, or take it out again: `blockstore node remove 6`.",
    )


@pytest.mark.parametrize(
    ("state", "how"),
    [
        ("leaving", ""),
        ("retiring", ", and is removed when it is empty"),
        ("paused", " later: that was paused"),
    ],
)
def test_of_a_node_that_leaves_all_fragments_are_counted(state: str, how: str) -> None:
    """On all its disks, of all volumes, whoever owns them."""
    cluster = five(disks=2)
    first, second = (disk.disk for disk in cluster.views.disks_of(NodeId(4)))
    other = cluster.views.disks_of(NodeId(3))[0].disk
    leave(cluster, 4, "leaving")
    if state != "leaving":
        leave(cluster, 4, state)
    told = {
        1: NodeFacts(repairs=(RepairFacts(V, 9, MiB, 0, MiB, ((first, 900), (second, 30), (other, 5))),)),
        2: NodeFacts(repairs=(RepairFacts(W, 9, MiB, 0, MiB, ((first, 700), (second, 4))),)),
        4: NodeFacts(used_bytes=((first, 0), (second, MiB))),
    }
    found = of(look(cluster, told=told, voters=ALL), "node-leaving")
    assert found.keys() == {"4"}
    assert words(found["4"]) == (
        "info",
        f"Node 4 leaves{how}.",
        "What it has is read, and moved to others; nothing is missing meanwhile.",
        "1,634 fragments are still there.",
        "To keep it after all: `blockstore node keep 4`.",
    )
    told[4] = NodeFacts(used_bytes=((first, 0), (second, 0)))
    assert of(look(cluster, told=told, voters=ALL), "node-leaving")["4"].doing == "It is empty."


def test_chunks_with_too_few_fragments() -> None:
    told = {
        1: NodeFacts(under_protected=((V, 1, 1),), repairs=(RepairFacts(V, 1_500, 600 * MiB, 0, 20 * MiB),)),
        2: NodeFacts(under_protected=((W, 7, 0),), repairs=(RepairFacts(W, 8, 16 * MiB, 3, 2 * MiB),)),
        3: NodeFacts(under_protected=((VolumeId(9), 0, 2),)),
    }
    found = of(look(five(), told=told, voters=ALL), "under-protected")
    assert found.keys() == {"v", "w"}
    assert words(found["v"]) == (
        "warning",
        "Bucket 'v' has 1 chunk with fewer fragments than promised.",
        "They survive 1 more failure.",
        "1,500 fragments (600 MiB) are made anew, at 20 MiB/s.",
        "None.",
    )
    assert words(found["w"]) == (
        "danger",
        "Bucket 'w' has 7 chunks with fewer fragments than promised.",
        "They survive 0 more failures.",
        (
            "8 fragments (16 MiB) are made anew, at 2 MiB/s. For 3 there is no disk in a failure domain of "
            "its own, or none with room."
        ),
        "Bring back what is missing, or another node in (`blockstore cluster join`).",
    )
    told = {1: NodeFacts(under_protected=((V, 2, -1),))}
    ending = of(look(five(), told=told, voters=ALL), "under-protected")["v"]
    assert ending.meaning == "They survive 0 more failures."
    assert (ending.doing, ending.advice) == ("They are ended, and made whole.", "None.")
    short = of(look(five(), 3, 4, 5, told=told, voters=ALL), "under-protected")["v"]
    assert "cannot be made anew: replicated(3) needs 3 nodes, and 2 are up" in short.doing
    assert short.advice == "Bring back what is missing, or another node in (`blockstore cluster join`)."


def test_disks_that_fail_or_rot() -> None:
    told = {3: NodeFacts(suspect=(cluster_disk(3),)), 4: NodeFacts(damaged=((cluster_disk(4), 1),))}
    health = look(five(), told=told, voters=ALL)
    [suspect], [damaged] = (of(health, code).values() for code in ("disk-suspect", "fragments-damaged"))
    assert (suspect.subject, suspect.what) == ("3", "Disk 3 answered with an I/O error.")
    assert "1 more failure cannot lose data" in suspect.meaning
    assert (damaged.subject, damaged.what) == ("4", "1 fragment on disk 4 cannot be read in full.")
    both = look(five(), 5, told={3: NodeFacts(suspect=(cluster_disk(3),))}, voters=ALL)
    assert [fact.severity for fact in of(both, "disk-suspect").values()] == ["danger"]


def cluster_disk(node: int) -> int:
    return five().views.disks_of(NodeId(node))[0].disk


def test_what_a_dead_node_told_before_does_not_count() -> None:
    disk = cluster_disk(5)
    told = NodeFacts(suspect=(disk,), damaged=((disk, 3),), used_bytes=((disk, GiB),), full=(disk,))
    cluster = five()
    live = cluster.nodes - {NodeId(5)}
    known = told_by_owners(cluster, live) | {NodeId(5): told}
    health = assess(cluster.views, observed(live, known, 1, ALL), parity_of)
    assert {fact.code for fact in health.facts} == {"node-down"}


@pytest.mark.parametrize(("share", "is_told"), [(-1, False), (0, True), (1, True)])
def test_a_disk_that_fills_up(share: int, is_told: bool) -> None:
    nearly = -int(-config.DISK_NEARLY_FULL * GiB // 1)
    used = NodeFacts(used_bytes=((cluster_disk(3), nearly + share * GiB // 50),))
    found = of(look(five(), told={3: used}, voters=ALL), "disk-nearly-full")
    assert list(found) == (["3"] if is_told else [])
    if share > 0:
        percent = round(100 * (config.DISK_NEARLY_FULL + 0.02))
        assert found["3"].what in {f"Disk 3 of node 3 is {percent - less} % full." for less in (0, 1)}
        assert found["3"].severity == "warning"


def test_a_full_disk_is_not_also_nearly_full() -> None:
    disk = cluster_disk(3)
    health = look(five(), told={3: NodeFacts(used_bytes=((disk, GiB),), full=(disk,))}, voters=ALL)
    assert [(fact.code, fact.what) for fact in health.facts] == [("disk-full", "Disk 3 of node 3 is full.")]


def test_volumes_without_an_owner_that_serves() -> None:
    cluster = five()
    gone = of(look(cluster, 2, voters=ALL), "no-owner")
    assert gone.keys() == {"w"}
    assert (gone["w"].severity, gone["w"].since) == ("danger", 5.0)
    assert gone["w"].what == "Bucket 'w' has no owner that is up."
    told = told_by_owners(cluster, cluster.nodes)
    told[NodeId(2)] = replace(told[NodeId(2)], survivals=())
    found = of(assess(cluster.views, observed(cluster.nodes, told, 1, ALL), parity_of), "owner-starting")
    assert [fact.what for fact in found.values()] == ["Node 2 takes Bucket 'w' over."]


@pytest.mark.parametrize(
    ("voters", "dead", "what", "advice"),
    [
        (ALL, (4, 5), "3 of 5 voters are up; 3 are needed.", "Bring back node 4, node 5."),
        ((1, 2, 3), (3,), "2 of 3 voters are up; 2 are needed.", "Bring back node 3."),
        ((1, 2, 3), (5,), "", ""),
        (ALL, (5,), "", ""),
        ((1,), (), "Control has 1 of the 5 voters that 5 nodes should have.", "None, unless it lasts"),
    ],
)
def test_voters_to_spare(voters: tuple[int, ...], dead: tuple[int, ...], what: str, advice: str) -> None:
    found = of(look(five(), *dead, voters=voters), "no-voter-to-spare")
    assert [fact.what for fact in found.values()] == ([what] if what else [])
    assert all(fact.advice.startswith(advice) for fact in found.values())


@pytest.mark.parametrize(
    ("policy", "dead", "what", "impact"),
    [
        (
            "ec(3,2)",
            (4, 5),
            "Policy ec(3,2) writes to 4 nodes at least, and 3 are up.",
            "Objects over 128 KiB",
        ),
        ("ec(3,2)", (5,), "", ""),
        ("replicated(3)", (3, 4, 5), "", ""),
        (
            "replicated(3)",
            (2, 3, 4, 5),
            "Policy replicated(3) writes to 2 nodes at least, and 1 is up.",
            "Nothing",
        ),
    ],
)
def test_what_cannot_be_written(policy: str, dead: tuple[int, ...], what: str, impact: str) -> None:
    found = of(look(five(policy=policy), *dead, voters=ALL), "too-few-to-write")
    assert [fact.what for fact in found.values()] == ([what] if what else [])
    assert all(fact.meaning.startswith(impact) and fact.severity == "danger" for fact in found.values())


def test_what_is_kept_otherwise_than_promised() -> None:
    chunks = {"v": (((1, 2), 1),), "w": (((1, 2, 3), 2),)}
    found = of(look(five(), chunks=chunks, voters=ALL), "not-as-policy")
    assert [fact.what for fact in found.values()] == [
        "Bucket 'v' is to survive the loss of any 2 nodes; some of it survives 1."
    ]
    lost = look(five(), chunks={"v": (((0, 0), 1),), "w": (((1, 2, 3), 2),)}, voters=ALL)
    assert of(lost, "data-lost").keys() == {"v"}
    assert lost.severity == 2
    once = of(look(five(policy="replicated(1)"), voters=ALL), "kept-once")
    assert list(once) == ["replicated(1)"]


def test_snapshots_that_were_missed() -> None:
    cluster = five()
    message = SetSchedule("v", "hourly=9", "Europe/Berlin", 0, cluster.requests.next())
    cluster.apply(set_schedule(cluster.views, message, 0.0))
    first = 1_797_822_000.0  # 2026-12-21 03:00 UTC

    def missed(n: int) -> str:
        slots = tuple(first + 3_600 * hour for hour in range(n))
        found = of(look(cluster, told={1: NodeFacts(missed=((V, slots),))}, voters=ALL), "snapshot-missed")
        assert found["v"].severity == "info"
        return found["v"].what

    assert missed(1) == "Bucket 'v' has no snapshot of 2026-12-21 04:00 (Europe/Berlin)."
    assert "of 2026-12-21 04:00, 2026-12-21 05:00 and 2026-12-21 06:00 (" in missed(3)
    assert "of 8 times of its schedule, from 2026-12-21 04:00 to 2026-12-21 11:00 (" in missed(8)


def test_backups_that_failed_or_are_late() -> None:
    cluster, day = five(), 86_400.0
    message = SetBackupSchedule("s3://x", "daily=3", "UTC", 0, NodeId(0), "s", (), cluster.requests.next())
    cluster.apply(set_backup_schedule(cluster.views, message, 0.5 * day))
    cluster.apply(note_backup(cluster.views, NoteBackup(V, "s3://x", day + 5, cluster.requests.next())))

    def late(now: float) -> dict[str, str]:
        seen = replace(observed(frozenset(map(NodeId, ALL)), {}, voters=ALL), wall=now)
        return {
            name: fact.what
            for name, fact in of(assess(cluster.views, seen, parity_of), "backup-late").items()
        }

    assert late(1.9 * day) == {}, "the first one has time until the next is due"
    assert late(2.1 * day) == {"w": "Bucket 'w' has no backup yet."}
    cluster.apply(note_backup(cluster.views, NoteBackup(V, "s3://x", 9 * day + 5, cluster.requests.next())))
    assert late(10.9 * day).keys() == {"w"}
    assert late(11.1 * day)["v"] == "Bucket 'v' has no recent backup."

    run = BackupRunRecord("s3://x", day, day + 60, "There is no bucket 'x'.")
    draft = Draft(cluster.views)
    draft.put(backup_run_key("s3://x"), run)
    cluster.apply(draft.finish(cluster.requests.next()))
    found = of(look(cluster, voters=ALL), "backup-failed")[""]
    assert (found.severity, found.since) == ("warning", day + 60)
    assert found.what == "The last backup to s3://x failed: There is no bucket 'x'."


def test_the_node_that_makes_the_backups_was_removed() -> None:
    cluster = five()
    message = SetBackupSchedule("/disk", "daily=3", "UTC", 0, NodeId(5), "s", (), cluster.requests.next())
    cluster.apply(set_backup_schedule(cluster.views, message, 1.0))
    assert not of(look(cluster, 5, voters=ALL), "backup-failed")
    removal = remove_node(cluster.views, node=NodeId(5), request=cluster.requests.next())
    assert removal is not None
    cluster.apply(removal)
    [found] = of(look(cluster, voters=ALL), "backup-failed").values()
    assert found.what == "Nobody makes the backups to /disk: node 5 was removed."


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (-59.0, ""),
        (60.0, "The clock of node 3 is 1 minute ahead of those of most others."),
        (-7_200.0, "The clock of node 3 is 2 hours behind those of most others."),
        (3 * 86_400.0, "The clock of node 3 is 3 days ahead of those of most others."),
    ],
)
def test_clocks(seconds: float, text: str) -> None:
    cluster = five()
    heard = {NodeId(node): Heard("9", 100.0 + (seconds if node == 3 else 0.0)) for node in ALL}
    around = replace(observed(cluster.nodes, told_by_owners(cluster, cluster.nodes), 1, ALL), heard=heard)
    found = of(assess(cluster.views, around, parity_of), "clock-wrong")
    assert {subject: fact.what for subject, fact in found.items()} == ({"3": text} if text else {})
    dead = replace(around, live=around.live - {NodeId(3)})
    assert not of(assess(cluster.views, dead, parity_of), "clock-wrong")


def test_nobody_leads() -> None:
    [fact] = of(look(five(), 4, 5, leader=0, voters=(2, 4, 5)), "no-leader").values()
    assert fact.severity == "danger"
    assert fact.advice == "Start the voters that are down: 4, 5."
    [fact] = of(look(five(), leader=0, voters=(2, 4, 5)), "no-leader").values()
    assert fact.advice == "None, unless it lasts: all voters run."


def test_releases_that_differ() -> None:
    cluster = five()
    heard = {NodeId(node): Heard("9.1" if node < 4 else "9.2", 0.0) for node in ALL}
    around = replace(observed(cluster.nodes, told_by_owners(cluster, cluster.nodes), 1, ALL), heard=heard)
    [fact] = of(assess(cluster.views, around, parity_of), "releases-differ").values()
    assert fact.severity == "info"
    assert fact.what == "The nodes run different releases: 9.1 on nodes 1, 2, 3; 9.2 on nodes 4, 5."
    without = replace(around, live=frozenset(map(NodeId, (1, 2, 3))))
    assert not of(assess(cluster.views, without, parity_of), "releases-differ")


def test_a_cut_link() -> None:
    cluster = five()
    cut = {(NodeId(2), NodeId(3)): 7.0}
    found = observed(cluster.nodes, told_by_owners(cluster, cluster.nodes))
    health = assess(cluster.views, replace(found, cut=frozenset(cut), cut_since=cut), parity_of)
    fact = of(health, "link-cut")["2-3"]
    assert fact.since == 7.0
    assert words(fact) == (
        "warning",
        "Nodes 2 and 3 do not reach each other.",
        "Both are up, and nothing is lost. What either of them owns is written without the other. "
        "Node 1 still joins them: it must not stop now.",
        "Other nodes are written to, where there are enough; fragments that are missing for it are made when "
        "the link is back.",
        "See what is wrong with the network between 127.0.0.1:7002 and 127.0.0.1:7003: each must reach both "
        "ports of the other.",
    )


def test_unreachable_data_port_is_a_warning() -> None:
    health = look(five(), told={1: NodeFacts(unreachable=(NodeId(3),))}, voters=ALL)
    assert (of(health, "port-unreachable").keys(), health.severity) == ({"3"}, 1)


def test_a_slow_disk_unless_most_are() -> None:
    slow = {number: NodeFacts(slow=(DiskId(number),)) for number in (2, 3, 4)}
    health = look(five(), told={2: slow[2]}, voters=ALL)
    found = of(health, "disk-slow")
    assert found.keys() == {"2"}
    assert words(found["2"]) == (
        "warning",
        "Disk 2 of node 2 is far slower than most.",
        "What it holds can be read, and counts.",
        "New data goes to other disks where there are enough; node 2 owns no volumes meanwhile.",
        "See what else uses the disk, the kernel's log and `smartctl -a`. If it stays slow, let its node "
        "leave: `blockstore node drain 2`.",
    )
    assert health.sentence.startswith("All data is complete")
    assert health.sentence.endswith("disk 2 is slow; see what is wrong with it.")
    assert of(look(five(), told={2: slow[2], 3: slow[3]}), "disk-slow").keys() == {"2", "3"}
    assert not of(look(five(), told=slow), "disk-slow")
    assert not of(look(five(), 2, 3, 4, told={1: NodeFacts(slow=(DiskId(1), DiskId(5)))}), "disk-slow")


def test_a_disk_that_was_put_back_is_not_called_rotten() -> None:
    told = NodeFacts(damaged=((DiskId(2), 1), (DiskId(3), 2)), put_back=(DiskId(2), DiskId(3)))
    health = look(five(), told={2: told}, voters=ALL)
    found = of(health, "disk-put-back")
    assert found.keys() == {"2", "3"}
    assert words(found["2"]) == (
        "warning",
        "Disk 2 was put back from an older copy.",
        "What was written since the copy was made lacks a fragment there.",
        "It is made anew from the other disks. Until then the disk has no say in where data ends.",
        "None, if the other nodes run.",
    )
    rotten = of(health, "fragments-damaged")
    assert rotten.keys() == {"3"}
    assert rotten["3"].what.startswith("1 fragment on disk 3")


def test_unused_zones_do_not_raise_the_severity() -> None:
    cluster = Cluster(5, zones=(("a",), ("a",), ("b",), ("b",), ("c",)))
    cluster.create("photos", "replicated(3)")
    health = look(cluster, voters=ALL)
    assert (of(health, "zones-unused").keys(), health.severity) == ({"photos"}, 0)


def test_each_code_has_a_test_here() -> None:
    text = Path(__file__).read_text()
    assert [code for code in CODES if f'"{code}"' not in text] == []
