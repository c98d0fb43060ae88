"""Every health check in `status`, with its numbers, names and advice."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from blockstore import config
from blockstore.codec.files.control_record import (
    BackupRunRecord,
    ExpiryRecord,
    MirrorRecord,
    SettingsBaseRecord,
    SiteRecord,
    UnconfirmedSeal,
)
from blockstore.codec.messages import (
    ExpiryRun,
    Fact,
    MirrorReport,
    NoteBackup,
    NoteBackupLocks,
    RepairFacts,
    SetBackupSchedule,
    SetSchedule,
    SettingsBase,
    SiteRule,
)
from blockstore.control.health.assessment import CODES, Health, assess_health
from blockstore.control.health.checks.journals import check_lost_writes
from blockstore.control.health.findings import Finding
from blockstore.control.health.impairments import LARGE_PACKETS
from blockstore.control.health.observation import MachineInfo
from blockstore.control.health.safety import NodeReport
from blockstore.control.state.group_table import parity_of
from blockstore.control.state.transaction_builder import TransactionBuilder
from blockstore.control.state.views import backup_run_key, expiry_key, mirror_key, settings_base_key, site_key
from blockstore.control.transactions.backups import note_backup, note_backup_locks, set_backup_schedule
from blockstore.control.transactions.decommission import (
    DepartureChanges,
    change_node,
    departure_transaction,
    remove_node,
)
from blockstore.control.transactions.disk_removal import MissingDisk, mark_removing, record_presence
from blockstore.control.transactions.snapshot_schedules import set_schedule
from blockstore.ids import ChunkId, DiskId, GiB, MiB, NodeId, VolumeId
from tests.unit.control.cluster_state import ControlStateHarness, build_owner_reports
from tests.unit.control.summary import state_of
from tests.unit.control.test_archive_watch import WatchHarness
from tests.unit.control.test_assignment import with_journal
from tests.unit.control.test_eviction import Leader
from tests.unit.control.test_health import assess_cluster, observed
from tests.unit.mentions import mentions, numbers_in

ALL = (1, 2, 3, 4, 5)
V, W = VolumeId(1), VolumeId(2)


def five_node_cluster(*, disks: int = 1, policy: str = "replicated(3)") -> ControlStateHarness:
    """Return five nodes, of which two own one bucket each."""
    cluster = ControlStateHarness(5, disks)
    for owner, name in enumerate(("v", "w"), 1):
        cluster.create(name, policy)
        with_journal(cluster, name, owner, (1, 2, 3))
    return cluster


def leave(cluster: ControlStateHarness, node: int, state: str) -> None:
    cluster.apply(change_node(cluster.views, node=NodeId(node), state=state, request=cluster.requests.next()))


def checks_by_subject(health: Health, code: str) -> dict[str, Fact]:
    """Return the health checks with this code, by subject."""
    return {fact.subject: fact for fact in health.facts if fact.code == code}


def check_fields(fact: Fact) -> tuple[str, ...]:
    return fact.severity, fact.what, fact.meaning, fact.doing, fact.advice


def test_a_node_that_is_down() -> None:
    result = checks_by_subject(assess_cluster(five_node_cluster(), 4, 5, voters=ALL), "node-down")
    assert result.keys() == {"4", "5"}
    assert result["4"].since == 5.0
    assert check_fields(result["4"]) == (
        "danger",
        mentions("node 4", "127.0.0.1:7004", "unreachable", without=("lost",)),
        mentions("redundancy", "no more"),
        mentions("10 min", "1 min"),
        mentions("restart", without=("remove",)),
    )
    single = checks_by_subject(assess_cluster(five_node_cluster(), 5, voters=ALL), "node-down")["5"]
    assert (single.severity, single.meaning) == ("warning", mentions("1 more failure"))


def test_node_down_reports_unreadable_data() -> None:
    for fact in checks_by_subject(
        assess_cluster(five_node_cluster(), 1, 2, 3, voters=(3, 4, 5), leader=4), "node-down"
    ).values():
        assert fact.severity == "danger"
        assert fact.meaning == mentions("too few", without=("survive",))
    unknown = assess_cluster(five_node_cluster(), 1, voters=ALL)  # Its volume has no new owner yet.
    assert [fact.meaning for fact in checks_by_subject(unknown, "node-down").values()] == [
        mentions("redundancy", without=("too few", "survive"))
    ]


def test_lost_node() -> None:
    cluster = five_node_cluster()
    gone = cluster.views.disks_of(NodeId(5))
    cluster.apply(departure_transaction(cluster.views, DepartureChanges(lost=gone), cluster.requests.next()))
    chunks = {"v": (((1, 2, 3), 2),), "w": (((1, 2, 3), 2),)}
    done = checks_by_subject(assess_cluster(cluster, 5, chunks=chunks, voters=ALL), "node-down")["5"]
    assert check_fields(done) == (
        "warning",
        mentions("node 5", "127.0.0.1:7005", "lost"),
        mentions("rebuilt", "2 more failures", without=("yet",)),
        mentions("no repairs"),
        mentions("blockstore node remove 5"),
    )
    reported = {
        1: NodeReport(repairs=(RepairFacts(V, 1_200, GiB, 0, MiB),)),
        2: NodeReport(repairs=(RepairFacts(W, 34, GiB, 0, MiB),)),
    }
    in_progress = checks_by_subject(
        assess_cluster(cluster, 5, chunks=chunks, reports=reported, voters=ALL), "node-down"
    )["5"]
    assert in_progress.meaning == mentions("yet")
    assert numbers_in(in_progress.doing) == [1_234]


@pytest.mark.parametrize("why", ["unreadable", "unknown"])
def test_lost_node_is_not_dispensable_while_data_may_need_it(why) -> None:
    cluster = five_node_cluster()
    gone = cluster.views.disks_of(NodeId(5))
    cluster.apply(departure_transaction(cluster.views, DepartureChanges(lost=gone), cluster.requests.next()))
    chunks = {"v": (((0, 0, 5) if why == "unreadable" else (1, 2, 3), 2),), "w": (((1, 2, 3), 2),)}
    dead = (5,) if why == "unreadable" else (5, 2)  # Node 2 owns a volume.
    fact = checks_by_subject(assess_cluster(cluster, *dead, chunks=chunks, voters=ALL), "node-down")["5"]
    assert fact.meaning == mentions("only intact copy", without=("rebuilt",))
    assert fact.advice == mentions("restart", without=("node remove", "--replace"))


def test_a_node_that_never_ran() -> None:
    cluster = five_node_cluster()
    cluster.join(6, started=False)
    assert check_fields(checks_by_subject(assess_cluster(cluster, 6, voters=ALL), "node-down")["6"]) == (
        "warning",
        mentions("node 6", "127.0.0.1:7006", "never"),
        mentions("no data"),
        mentions("running"),
        mentions("blockstore node remove 6"),
    )


@pytest.mark.parametrize(
    ("state", "how"),
    [
        ("leaving", mentions("node 4", without=("removed", "paused"))),
        ("retiring", mentions("node 4", "removed")),
        ("paused", mentions("node 4", "paused")),
    ],
)
def test_draining_node_counts_all_fragments(state: str, how: str) -> None:
    """The count covers all of its disks and all volumes."""
    cluster = five_node_cluster(disks=2)
    first, second = (disk.disk for disk in cluster.views.disks_of(NodeId(4)))
    other = cluster.views.disks_of(NodeId(3))[0].disk
    leave(cluster, 4, "leaving")
    if state != "leaving":
        leave(cluster, 4, state)
    reported = {
        1: NodeReport(repairs=(RepairFacts(V, 9, MiB, 0, MiB, ((first, 900), (second, 30), (other, 5))),)),
        2: NodeReport(repairs=(RepairFacts(W, 9, MiB, 0, MiB, ((first, 700), (second, 4))),)),
        4: NodeReport(used_bytes=((first, 0), (second, MiB))),
    }
    result = checks_by_subject(assess_cluster(cluster, reports=reported, voters=ALL), "node-leaving")
    assert result.keys() == {"4"}
    assert check_fields(result["4"]) == (
        "info",
        how,
        mentions("redundancy"),
        mentions("1,634"),
        mentions("blockstore node keep 4"),
    )
    reported[4] = NodeReport(used_bytes=((first, 0), (second, 0)))
    assert checks_by_subject(assess_cluster(cluster, reports=reported, voters=ALL), "node-leaving")[
        "4"
    ].doing == mentions("empty")


def test_chunks_with_too_few_fragments() -> None:
    reported = {
        1: NodeReport(under_protected=((V, 1, 1),), repairs=(RepairFacts(V, 1_500, 600 * MiB, 0, 20 * MiB),)),
        2: NodeReport(under_protected=((W, 7, 0),), repairs=(RepairFacts(W, 8, 16 * MiB, 3, 2 * MiB),)),
        3: NodeReport(under_protected=((VolumeId(9), 0, 2),)),
    }
    result = checks_by_subject(
        assess_cluster(five_node_cluster(), reports=reported, voters=ALL), "under-protected"
    )
    assert result.keys() == {"v", "w"}
    assert check_fields(result["v"]) == (
        "warning",
        mentions("bucket 'v'", "1 chunk"),
        mentions("1 more failure"),
        mentions("1,500 fragments", "600 MiB", "20 MiB/s", without=("failure domain",)),
        mentions("blocked", "other volumes"),
    )
    assert check_fields(result["w"]) == (
        "danger",
        mentions("bucket 'w'", "7 chunks"),
        mentions("no more"),
        mentions("8 fragments", "16 MiB", "2 MiB/s", 3, "failure domain"),
        mentions("blockstore cluster join"),
    )
    reported = {1: NodeReport(under_protected=((V, 2, -1),))}
    ending = checks_by_subject(
        assess_cluster(five_node_cluster(), reports=reported, voters=ALL), "under-protected"
    )["v"]
    assert ending.meaning == mentions("no more")
    assert (ending.doing, ending.advice) == (mentions("sealed"), "None.")
    readable = {"v": (((1, 2, 3), 2),), "w": (((1, 2, 3), 2),)}
    health = assess_cluster(five_node_cluster(), 3, 4, 5, reports=reported, chunks=readable, voters=ALL)
    short = checks_by_subject(health, "under-protected")["v"]
    assert short.doing == mentions("replicated(3)", "3 nodes", 2)
    assert short.advice == mentions("blockstore cluster join")


def test_failing_and_corrupt_disks() -> None:
    reported = {3: NodeReport(suspect=(cluster_disk(3),)), 4: NodeReport(damaged=((cluster_disk(4), 1),))}
    health = assess_cluster(five_node_cluster(), reports=reported, voters=ALL)
    [suspect], [damaged] = (
        checks_by_subject(health, code).values() for code in ("disk-suspect", "fragments-damaged")
    )
    assert (suspect.subject, suspect.what) == ("3", mentions("disk 3", "I/O error"))
    assert suspect.meaning == mentions("1 more failure")
    assert (damaged.subject, damaged.what) == ("4", mentions("disk 4", 1, "fragment"))
    both = assess_cluster(
        five_node_cluster(), 5, reports={3: NodeReport(suspect=(cluster_disk(3),))}, voters=ALL
    )
    assert [fact.severity for fact in checks_by_subject(both, "disk-suspect").values()] == ["danger"]


def cluster_disk(node: int) -> int:
    return five_node_cluster().views.disks_of(NodeId(node))[0].disk


def test_reports_of_dead_nodes_are_ignored() -> None:
    disk = cluster_disk(5)
    reported = NodeReport(suspect=(disk,), damaged=((disk, 3),), used_bytes=((disk, GiB),), full=(disk,))
    cluster = five_node_cluster()
    live = cluster.nodes - {NodeId(5)}
    reports = build_owner_reports(cluster, live) | {NodeId(5): reported}
    health = assess_health(cluster.views, observed(live, reports, 1, ALL), parity_of)
    assert {fact.code for fact in health.facts} == {"node-down"}


@pytest.mark.parametrize(("share", "is_reported"), [(-1, False), (0, True), (1, True)])
def test_a_disk_that_fills_up(share: int, is_reported: bool) -> None:
    nearly = -int(-config.DISK_NEARLY_FULL * GiB // 1)
    used = NodeReport(used_bytes=((cluster_disk(3), nearly + share * GiB // 50),))
    result = checks_by_subject(
        assess_cluster(five_node_cluster(), reports={3: used}, voters=ALL), "disk-nearly-full"
    )
    assert list(result) == (["3"] if is_reported else [])
    if share > 0:
        percent = round(100 * (config.DISK_NEARLY_FULL + 0.02))
        assert numbers_in(result["3"].what) in [[3, 3, percent - less] for less in (0, 1)]
        assert result["3"].severity == "warning"


def test_a_full_disk_is_not_also_nearly_full() -> None:
    disk = cluster_disk(3)
    health = assess_cluster(
        five_node_cluster(), reports={3: NodeReport(used_bytes=((disk, GiB),), full=(disk,))}, voters=ALL
    )
    assert [(fact.code, fact.what) for fact in health.facts] == [("disk-full", mentions("disk 3", "node 3"))]


def test_volumes_without_an_owner_that_serves() -> None:
    cluster = five_node_cluster()
    gone = checks_by_subject(assess_cluster(cluster, 2, voters=ALL), "no-owner")
    assert gone.keys() == {"w"}
    assert (gone["w"].severity, gone["w"].since) == ("danger", 5.0)
    assert gone["w"].what == mentions("bucket 'w'")
    reported = build_owner_reports(cluster, cluster.nodes)
    reported[NodeId(2)] = replace(reported[NodeId(2)], tolerances=())
    result = checks_by_subject(
        assess_health(cluster.views, observed(cluster.nodes, reported, 1, ALL), parity_of), "owner-starting"
    )
    assert [fact.what for fact in result.values()] == [mentions("node 2", "bucket 'w'")]


def test_damaged_volume_is_not_shown_as_starting() -> None:
    cluster = five_node_cluster()
    reported = build_owner_reports(cluster, cluster.nodes)
    report = reported[NodeId(2)]
    reported[NodeId(2)] = replace(report, tolerances=(), damaged_volumes=report.owned)
    health = assess_health(cluster.views, observed(cluster.nodes, reported, 1, ALL), parity_of)
    damaged = checks_by_subject(health, "volume-damaged")["w"]
    assert damaged.severity == "danger"
    assert damaged.what in health.sentence
    assert not checks_by_subject(health, "owner-starting")


def test_unreadable_files_are_listed_without_an_alarm() -> None:
    cluster = five_node_cluster()
    reported = build_owner_reports(cluster, cluster.nodes)
    reported[NodeId(2)] = replace(reported[NodeId(2)], set_aside=((2, 9, ("00000007.unreadable",)),))
    health = assess_health(cluster.views, observed(cluster.nodes, reported, 1, ALL), parity_of)
    assert checks_by_subject(health, "files-unreadable")["2"].what == mentions(
        "00000007.unreadable", "8 more"
    )
    assert health.severity == 0


def test_connection_limit_names_the_setting_to_raise() -> None:
    cluster = five_node_cluster()
    reported = build_owner_reports(cluster, cluster.nodes)
    reported[NodeId(2)] = replace(reported[NodeId(2)], connection_limit=(1_462, True))
    health = assess_health(cluster.views, observed(cluster.nodes, reported, 1, ALL), parity_of)
    check = checks_by_subject(health, "connection-limit")["2"]
    assert check.what == mentions("1,462")
    assert "--memory" in repr(check)
    assert health.severity == 1


def test_waiting_volume_names_its_nodes_and_the_command() -> None:
    cluster = five_node_cluster()
    reported = build_owner_reports(cluster, cluster.nodes)
    report = reported[NodeId(2)]
    reported[NodeId(2)] = replace(report, tolerances=(), waiting_volumes=((report.owned[0], (4, 5)),))
    health = assess_health(cluster.views, observed(cluster.nodes, reported, 1, ALL), parity_of)
    waiting = checks_by_subject(health, "volume-waiting")["w"]
    assert waiting.what == mentions("bucket 'w'", "node 4", "node 5")
    assert waiting.advice == mentions("blockstore cluster accept-loss w")
    assert f"{waiting.what} {waiting.advice}" in health.sentence
    assert not checks_by_subject(health, "owner-starting")


@pytest.mark.parametrize(("lost_bytes", "codes"), [(0, []), (100, ["writes-lost"])])
def test_unconfirmed_seal_is_reported_once_it_proves_a_loss(lost_bytes: int, codes: list[str]) -> None:
    volume = five_node_cluster().views.volume_by_name("w")
    seal = UnconfirmedSeal(ChunkId(volume.volume, 1, 1), DiskId(3), 10, lost_bytes)
    views = SimpleNamespace(volumes=lambda: [msgspec.structs.replace(volume, unconfirmed=(seal,))])
    assert [fact.code for fact in map(Finding.to_fact, check_lost_writes(views))] == codes


@pytest.mark.parametrize(
    ("voters", "dead", "what", "advice"),
    [
        (ALL, (4, 5), mentions("3 of 5", "needs 3"), mentions("node 4", "node 5")),
        ((1, 2, 3), (3,), mentions("2 of 3", "needs 2"), mentions("node 3")),
        ((1, 2, 3), (5,), "", ""),
        (ALL, (5,), "", ""),
        ((1,), (), mentions(1, "5 voters", "5 nodes"), mentions("persists")),
    ],
)
def test_voters_to_spare(voters: tuple[int, ...], dead: tuple[int, ...], what: str, advice: str) -> None:
    result = checks_by_subject(assess_cluster(five_node_cluster(), *dead, voters=voters), "no-voter-to-spare")
    assert [fact.what for fact in result.values()] == ([what] if what else [])
    assert all(fact.advice == advice for fact in result.values())


@pytest.mark.parametrize(
    ("policy", "dead", "what", "impact"),
    [
        (
            "ec(3,2)",
            (4, 5),
            mentions("ec(3,2)", "4 nodes", "3 are"),
            mentions("128 KiB"),
        ),
        ("ec(3,2)", (5,), "", ""),
        ("replicated(3)", (3, 4, 5), "", ""),
        (
            "replicated(3)",
            (2, 3, 4, 5),
            mentions("replicated(3)", "2 nodes", "1 is"),
            mentions("all writes"),
        ),
    ],
)
def test_too_few_nodes_to_write(policy: str, dead: tuple[int, ...], what: str, impact: str) -> None:
    result = checks_by_subject(
        assess_cluster(five_node_cluster(policy=policy), *dead, voters=ALL), "too-few-to-write"
    )
    assert [fact.what for fact in result.values()] == ([what] if what else [])
    assert all(fact.meaning == impact and fact.severity == "danger" for fact in result.values())


@pytest.mark.parametrize(("disks", "is_readable"), [((1, 2, 3), True), ((3, 4, 0), False)])
def test_too_few_nodes_to_write_promises_reads_only_of_readable_data(disks, is_readable) -> None:
    cluster = ControlStateHarness(5, 1)
    cluster.create("v", "replicated(3)")
    with_journal(cluster, "v", 1, (1, 2, 3))
    health = assess_cluster(cluster, 2, 3, 4, 5, chunks={"v": ((disks, 2),)}, voters=(1,))
    (fact,) = checks_by_subject(health, "too-few-to-write").values()
    assert ("can still be read" in fact.meaning) == is_readable


def test_unreadable_chunks_are_not_shown_as_being_rebuilt() -> None:
    reported = {1: NodeReport(under_protected=((V, 1, -1),), repairs=(RepairFacts(V, 2, MiB, 0, MiB),))}
    chunks = {"v": (((0, 0, 5), 2),), "w": (((1, 2, 3), 2),)}
    health = assess_cluster(five_node_cluster(), 5, reports=reported, chunks=chunks, voters=ALL)
    fact = checks_by_subject(health, "under-protected")["v"]
    assert fact.meaning == mentions("too few", without=("survive",))
    assert fact.doing == mentions("cannot be repaired", without=("rebuilding",))
    assert fact.advice == mentions("back", "do not remove")


def test_redundancy_below_policy() -> None:
    chunks = {"v": (((1, 2), 1),), "w": (((1, 2, 3), 2),)}
    result = checks_by_subject(
        assess_cluster(five_node_cluster(), chunks=chunks, voters=ALL), "not-as-policy"
    )
    assert [fact.what for fact in result.values()] == [mentions("bucket 'v'", "2 nodes", 1)]
    lost = assess_cluster(
        five_node_cluster(), chunks={"v": (((0, 0), 1),), "w": (((1, 2, 3), 2),)}, voters=ALL
    )
    assert checks_by_subject(lost, "data-lost").keys() == {"v"}
    assert lost.severity == 2
    once = checks_by_subject(
        assess_cluster(five_node_cluster(policy="replicated(1)"), voters=ALL), "kept-once"
    )
    assert list(once) == ["replicated(1)"]


def test_snapshots_that_were_missed() -> None:
    cluster = five_node_cluster()
    message = SetSchedule("v", "hourly=9", "Europe/Berlin", 0, cluster.requests.next())
    cluster.apply(set_schedule(cluster.views, message, 0.0))
    first = 1_797_822_000.0  # 2026-12-21 03:00 UTC

    def missed(n: int) -> str:
        slots = tuple(first + 3_600 * hour for hour in range(n))
        result = checks_by_subject(
            assess_cluster(cluster, reports={1: NodeReport(missed=((V, slots),))}, voters=ALL),
            "snapshot-missed",
        )
        assert result["v"].severity == "info"
        return result["v"].what

    assert missed(1) == mentions("bucket 'v'", "2026-12-21 04:00", "Europe/Berlin")
    assert missed(3) == mentions("2026-12-21 04:00, 2026-12-21 05:00 and 2026-12-21 06:00")
    assert missed(8) == mentions(8, "2026-12-21 04:00", "2026-12-21 11:00", without=("05:00",))


@pytest.mark.parametrize(
    ("code", "outcome"),
    [("archive-missing", "missing"), ("archive-damaged", "damaged"), ("archive-unchecked", "denied")],
)
def test_archives_with_problems(code: str, outcome: str) -> None:
    state = WatchHarness()
    state.report(outcome)
    fact = checks_by_subject(assess_cluster(state.cluster, voters=ALL), code)["logs"]
    assert (fact.what, fact.advice) == (mentions("/vault", outcome), mentions("archive check logs"))


@pytest.mark.parametrize(
    ("code", "record", "detail"),
    [
        ("expiry-unconfirmed", ExpiryRecord(V, b"", True, 0.0), "confirmed"),
        (
            "expiry-failed",
            ExpiryRecord(V, b"a", True, 0.0, ExpiryRun(5.0, 0, 0, 0, "full", "failed")),
            "full",
        ),
        ("expiry-late", ExpiryRecord(V, b"a", True, 0.0), "overdue"),
    ],
)
def test_expiry_rules_that_are_not_applied(code: str, record: ExpiryRecord, detail: str) -> None:
    cluster = five_node_cluster()
    draft = TransactionBuilder(cluster.views)
    draft.put(expiry_key(V), record)
    cluster.apply(draft.finish(cluster.requests.next()))
    (fact,) = checks_by_subject(assess_cluster(cluster, voters=ALL, wall=3 * 86_400.0), code).values()
    assert (fact.severity, fact.subject, fact.what) == ("warning", "v", mentions("bucket 'v'", detail))


@pytest.mark.parametrize(
    ("code", "report", "detail"),
    [
        ("mirror-two-primaries", MirrorReport(5.0, "primary", "primary"), "primary"),
        ("mirror-failed", MirrorReport(5.0, error="full"), "full"),
        ("mirror-late", MirrorReport(5.0, equal_at=5.0), "behind"),
        ("mirror-diverged", MirrorReport(5.0, diverged=("diverged-1",)), "diverged-1"),
        ("mirror-snapshot-limit", MirrorReport(5.0, n_snapshots=2_000), "2,000"),
        ("mirror-reused-name", MirrorReport(5.0, reused_name="nightly"), "nightly"),
        ("mirror-one-way", MirrorReport(5.0, is_one_way=True), "'remote'"),
    ],
)
def test_mirrors_with_problems(code: str, report: MirrorReport, detail: str) -> None:
    cluster = five_node_cluster()
    draft = TransactionBuilder(cluster.views)
    draft.put(mirror_key(V), MirrorRecord(V, "berlin", "remote", 10.0, 0.0, report))
    cluster.apply(draft.finish(cluster.requests.next()))
    (fact,) = checks_by_subject(assess_cluster(cluster, voters=ALL, wall=3_600.0), code).values()
    assert (fact.severity, fact.subject, fact.what) == ("warning", "v", mentions("'berlin'", detail))


@pytest.mark.parametrize(("code", "detail"), [("mirror-missing", "taken"), ("mirror-settings", "quota")])
def test_sites_that_lack_a_volume_or_setting(code: str, detail: str) -> None:
    cluster = five_node_cluster()
    draft = TransactionBuilder(cluster.views)
    draft.put(mirror_key(V), MirrorRecord(V, "berlin", "remote", 10.0, 0.0))
    draft.put(site_key("berlin"), SiteRecord("berlin", SiteRule(10.0), (("v", "taken"),)))
    draft.put(settings_base_key(V), SettingsBaseRecord(V, SettingsBase(differing=("quota",))))
    cluster.apply(draft.finish(cluster.requests.next()))
    (fact,) = checks_by_subject(assess_cluster(cluster, voters=ALL), code).values()
    assert (fact.severity, fact.subject, fact.what) == ("warning", "v", mentions("'berlin'", detail))


def test_problems_with_backup_locks_are_bounded_and_end() -> None:
    cluster = five_node_cluster()

    def note(number: int, problem: str) -> None:
        message = NoteBackupLocks(f"s3://{number}", problem, cluster.requests.next())
        cluster.apply(note_backup_locks(cluster.views, message, float(number)))

    def reported(day: int) -> set[str]:
        seen = replace(observed(frozenset(map(NodeId, ALL)), {}, voters=ALL), wall=day * 86_400.0)
        return {
            fact.what
            for fact in checks_by_subject(
                assess_health(cluster.views, seen, parity_of), "backup-unlocked"
            ).values()
        }

    note(1, "Access is denied.")
    assert (reported(30), reported(40)) == ({"Access is denied."}, set())
    note(1, "")
    assert not reported(30)
    for number in range(20):
        note(number, "Access is denied.")
    assert {record.reported for record in cluster.views.backup_lock_problems()} == set(range(4, 20))


def test_backups_that_failed_or_are_late() -> None:
    cluster, day = five_node_cluster(), 86_400.0
    message = SetBackupSchedule("s3://x", "daily=3", "UTC", 0, NodeId(0), "s", (), cluster.requests.next())
    cluster.apply(set_backup_schedule(cluster.views, message, 0.5 * day))
    cluster.apply(note_backup(cluster.views, NoteBackup(V, "s3://x", day + 5, cluster.requests.next())))

    def late(now: float) -> dict[str, str]:
        seen = replace(observed(frozenset(map(NodeId, ALL)), {}, voters=ALL), wall=now)
        return {
            name: fact.what
            for name, fact in checks_by_subject(
                assess_health(cluster.views, seen, parity_of), "backup-late"
            ).items()
        }

    assert late(1.9 * day) == {}, "the first one has time until the next is due"
    assert late(2.1 * day) == {"w": mentions("bucket 'w'", "no backup")}
    cluster.apply(note_backup(cluster.views, NoteBackup(V, "s3://x", 9 * day + 5, cluster.requests.next())))
    assert late(10.9 * day).keys() == {"w"}
    assert late(11.1 * day)["v"] == mentions("bucket 'v'", "recent")

    run = BackupRunRecord("s3://x", day, day + 60, "There is no bucket 'x'.")
    draft = TransactionBuilder(cluster.views)
    draft.put(backup_run_key("s3://x"), run)
    cluster.apply(draft.finish(cluster.requests.next()))
    result = checks_by_subject(assess_cluster(cluster, voters=ALL), "backup-failed")[""]
    assert (result.severity, result.since) == ("warning", day + 60)
    assert result.what == mentions("s3://x", "There is no bucket 'x'.")


def test_removed_backup_node_is_reported() -> None:
    cluster = five_node_cluster()
    message = SetBackupSchedule("/disk", "daily=3", "UTC", 0, NodeId(5), "s", (), cluster.requests.next())
    cluster.apply(set_backup_schedule(cluster.views, message, 1.0))
    assert not checks_by_subject(assess_cluster(cluster, 5, voters=ALL), "backup-failed")
    removal = remove_node(cluster.views, node=NodeId(5), request=cluster.requests.next())
    assert removal is not None
    cluster.apply(removal)
    [result] = checks_by_subject(assess_cluster(cluster, voters=ALL), "backup-failed").values()
    assert result.what == mentions("/disk", "node 5", "removed")


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (-59.0, ""),
        (60.0, mentions("node 3", "1 minute", "ahead")),
        (-7_200.0, mentions("node 3", "2 hours", "behind")),
        (3 * 86_400.0, mentions("node 3", "3 days", "ahead")),
    ],
)
def test_clocks(seconds: float, text: str) -> None:
    cluster = five_node_cluster()
    heard = {NodeId(node): MachineInfo("9", 100.0 + (seconds if node == 3 else 0.0)) for node in ALL}
    around = replace(
        observed(cluster.nodes, build_owner_reports(cluster, cluster.nodes), 1, ALL), machines=heard
    )
    result = checks_by_subject(assess_health(cluster.views, around, parity_of), "clock-wrong")
    assert {subject: fact.what for subject, fact in result.items()} == ({"3": text} if text else {})
    dead = replace(around, live=around.live - {NodeId(3)})
    assert not checks_by_subject(assess_health(cluster.views, dead, parity_of), "clock-wrong")


def test_no_leader() -> None:
    [fact] = checks_by_subject(
        assess_cluster(five_node_cluster(), 4, 5, leader=0, voters=(2, 4, 5)), "no-leader"
    ).values()
    assert fact.severity == "danger"
    assert numbers_in(fact.advice) == [4, 5]
    [fact] = checks_by_subject(
        assess_cluster(five_node_cluster(), leader=0, voters=(2, 4, 5)), "no-leader"
    ).values()
    assert fact.advice == mentions("network")


def test_releases_that_differ() -> None:
    cluster = five_node_cluster()
    heard = {NodeId(node): MachineInfo("9.1" if node < 4 else "9.2", 0.0) for node in ALL}
    around = replace(
        observed(cluster.nodes, build_owner_reports(cluster, cluster.nodes), 1, ALL), machines=heard
    )
    [fact] = checks_by_subject(assess_health(cluster.views, around, parity_of), "releases-differ").values()
    assert fact.severity == "info"
    assert fact.what == mentions("9.1 on nodes 1, 2, 3", "9.2 on nodes 4, 5")
    without = replace(around, live=frozenset(map(NodeId, (1, 2, 3))))
    assert not checks_by_subject(assess_health(cluster.views, without, parity_of), "releases-differ")


def test_a_cut_link() -> None:
    cluster = five_node_cluster()
    cut = {(NodeId(2), NodeId(3)): 7.0}
    result = observed(cluster.nodes, build_owner_reports(cluster, cluster.nodes))
    health = assess_health(cluster.views, replace(result, cut=frozenset(cut), cut_since=cut), parity_of)
    fact = checks_by_subject(health, "link-cut")["2-3"]
    assert fact.since == 7.0
    assert check_fields(fact) == (
        "warning",
        mentions("nodes 2 and 3"),
        mentions("stop", "node 1", without=("leader",)),
        mentions("rebuilt"),
        mentions("127.0.0.1:7002", "127.0.0.1:7003"),
    )


def test_unreachable_data_port_is_a_warning() -> None:
    health = assess_cluster(
        five_node_cluster(), reports={1: NodeReport(unreachable=(NodeId(3),))}, voters=ALL
    )
    assert (checks_by_subject(health, "port-unreachable").keys(), health.severity) == ({"3"}, 1)


def test_impaired_node_is_reported_and_its_own_complaints_are_not() -> None:
    reported = {number: NodeReport(impaired=((2, LARGE_PACKETS),)) for number in (1, 3, 4)}
    reported[2] = NodeReport(impaired=((1, LARGE_PACKETS),))
    result = checks_by_subject(
        assess_cluster(five_node_cluster(), reports=reported, voters=ALL), "node-impaired"
    )
    assert result.keys() == {"2"}
    assert (result["2"].what, result["2"].advice) == (mentions("nodes 1, 3, 4"), mentions("MTU"))


def test_evicted_node_is_not_relied_on() -> None:
    cluster = five_node_cluster()
    Leader(cluster).observe(10, {2: [1, 3, 4]})
    health = assess_cluster(cluster, voters=ALL)
    fact = checks_by_subject(health, "node-evicted")["2"]
    assert (fact.what, fact.meaning) == (mentions("hangs"), mentions("still owns 1 volume"))
    assert health.sentence == mentions("node 2", "evicted", without=("fully",))


def test_slow_disk_is_reported_unless_most_are_slow() -> None:
    slow = {number: NodeReport(slow=(DiskId(number),)) for number in (2, 3, 4)}
    health = assess_cluster(five_node_cluster(), reports={2: slow[2]}, voters=ALL)
    result = checks_by_subject(health, "disk-slow")
    assert result.keys() == {"2"}
    assert check_fields(result["2"]) == (
        "warning",
        mentions("disk 2", "node 2"),
        mentions("readable"),
        mentions("node 2", "still owns 1 volume"),
        mentions("smartctl -a", "blockstore node drain 2"),
    )
    assert state_of(health.sentence) == "redundant"
    assert health.sentence == mentions("disk 2", "slow", "check")
    assert checks_by_subject(
        assess_cluster(five_node_cluster(), reports={2: slow[2], 3: slow[3]}), "disk-slow"
    ).keys() == {"2", "3"}
    assert not checks_by_subject(assess_cluster(five_node_cluster(), reports=slow), "disk-slow")
    assert not checks_by_subject(
        assess_cluster(five_node_cluster(), 2, 3, 4, reports={1: NodeReport(slow=(DiskId(1), DiskId(5)))}),
        "disk-slow",
    )


def test_restored_disk_is_not_reported_as_corrupt() -> None:
    reported = NodeReport(damaged=((DiskId(2), 1), (DiskId(3), 2)), restored_disks=(DiskId(2), DiskId(3)))
    health = assess_cluster(five_node_cluster(), reports={2: reported}, voters=ALL)
    result = checks_by_subject(health, "disk-put-back")
    assert result.keys() == {"2", "3"}
    assert check_fields(result["2"]) == (
        "warning",
        mentions("disk 2", "restored"),
        mentions("fragments"),
        mentions("rebuilt"),
        mentions("other nodes"),
    )
    rotten = checks_by_subject(health, "fragments-damaged")
    assert rotten.keys() == {"3"}
    assert rotten["3"].what == mentions("disk 3", 1, "fragment")


def test_unused_zones_do_not_raise_the_severity() -> None:
    cluster = ControlStateHarness(5, zones=(("a",), ("a",), ("b",), ("b",), ("c",)))
    cluster.create("photos", "replicated(3)")
    health = assess_cluster(cluster, voters=ALL)
    assert (checks_by_subject(health, "zones-unused").keys(), health.severity) == ({"photos"}, 0)


def test_missing_disk_names_both_remedies() -> None:
    cluster, disk = five_node_cluster(disks=2), DiskId(2)
    missing = {disk: MissingDisk("/mnt/b (gone)", 0.0)}
    cluster.apply(
        record_presence(
            cluster.views, node=NodeId(1), missing=missing, returned=(), now=0.0, is_urgent=False,
            request=cluster.requests.next(),
        )
    )  # fmt: skip
    health = assess_cluster(cluster, reports={1: NodeReport(suspect=(disk,))}, voters=ALL)
    fact = checks_by_subject(health, "disk-missing")["2"]
    assert (fact.what, fact.advice) == (mentions("/mnt/b"), mentions("Mount", "node remove-disk 2"))
    assert not checks_by_subject(health, "disk-suspect")


@pytest.mark.parametrize(("n_stuck", "severity"), [(0, "info"), (3, "warning")])
def test_disk_drain_shows_progress(n_stuck: int, severity: str) -> None:
    cluster = five_node_cluster(disks=2)
    disk = cluster.views.disks()[0]
    cluster.apply(mark_removing(cluster.views, disk=disk, is_removing=True, request=cluster.requests.next()))
    reported = {1: NodeReport(repairs=(RepairFacts(V, 9, MiB, n_stuck, MiB, ((disk.disk, 1_200),)),))}
    fact = checks_by_subject(assess_cluster(cluster, reports=reported, voters=ALL), "disk-leaving")["1"]
    assert (fact.severity, fact.doing, fact.advice) == (severity, mentions("1,200"), mentions("keep-disk 1"))


def test_shortage_is_explained_with_the_volumes_own_policy() -> None:
    cluster = five_node_cluster()
    cluster.create("coded", "ec(3,2)")
    with_journal(cluster, "coded", 1, (1, 2, 3))
    reported = {1: NodeReport(under_protected=((V, 1, 1), (VolumeId(3), 1, 1)))}
    result = checks_by_subject(assess_cluster(cluster, 5, reports=reported, voters=ALL), "under-protected")
    assert result["coded"].doing == mentions("ec(3,2)", "5 nodes")
    assert result["v"].doing == mentions("repaired", without=("ec(3,2)",))


def test_repair_without_any_destination_is_not_shown_as_progress() -> None:
    repairs = (RepairFacts(V, 25, GiB, 25, 88 * MiB),)
    reported = {1: NodeReport(owned=(V,), under_protected=((V, 25, 1),), repairs=repairs)}
    chunks = {"v": (((1, 2, 0), 2),), "w": (((1, 2, 3), 2),)}
    health = assess_cluster(five_node_cluster(), reports=reported, chunks=chunks, voters=ALL)
    fact = checks_by_subject(health, "under-protected")["v"]
    assert fact.doing == mentions("blocked", "25 fragments", without=("rebuilding", "MiB/s"))
    assert fact.advice == mentions("add-disk")
    assert health.sentence == mentions("readable", without=("being rebuilt",))


@pytest.mark.parametrize(("percent", "may_fail"), [(86, False), (92, True)])
def test_disk_near_its_reserve_may_already_refuse_writes(percent: int, may_fail: bool, monkeypatch) -> None:
    for name in ("CHUNK_BYTES_MAX", "DISK_RESERVE_BYTES_MIN"):  # The proportions of a disk of 2 GiB.
        monkeypatch.setattr(f"blockstore.config.{name}", GiB // 32)
    used = NodeReport(used_bytes=((cluster_disk(3), percent * GiB // 100),))
    health = assess_cluster(five_node_cluster(), reports={3: used}, voters=ALL)
    meaning = checks_by_subject(health, "disk-nearly-full")["3"].meaning
    assert ("already fail" in meaning, "already fail" in health.sentence) == (may_fail, may_fail)


@pytest.mark.parametrize(
    ("n_disks", "advice"),
    [
        (1, mentions("mount", "restart", "join --replace 3", without=("remove-disk",))),
        (2, mentions("remove-disk")),
    ],
)
def test_only_a_removable_suspect_disk_is_to_be_removed(n_disks: int, advice: str) -> None:
    cluster = five_node_cluster(disks=n_disks)
    reported = {3: NodeReport(suspect=(cluster.views.disks_of(NodeId(3))[0].disk,))}
    [fact] = checks_by_subject(assess_cluster(cluster, reports=reported, voters=ALL), "disk-suspect").values()
    assert fact.advice == advice


def test_policy_below_default() -> None:
    cluster = ControlStateHarness(1)
    cluster.create("early")
    for number in range(2, 6):
        cluster.join(number)
    (finding,) = (
        fact for fact in assess_cluster(cluster, voters=ALL).facts if fact.code == "policy-below-default"
    )
    assert finding.subject == "early"
    assert "`blockstore bucket set-policy early 'replicated(3)'`" in finding.advice


def test_inconsistent_chunks_are_not_called_redundant() -> None:
    cluster = five_node_cluster()
    health = assess_cluster(
        cluster, reports={1: NodeReport(inconsistent=((V, 2), (VolumeId(99), 1)))}, voters=ALL
    )
    assert checks_by_subject(health, "fragments-differ")["v"].what == mentions("2 chunks")
    assert (len(health.facts), health.severity, state_of(health.sentence)) == (1, 1, "readable")


def test_stalled_subscriptions_are_named_once_per_volume():
    stalled = (V, "late", False), (V, "lost", True), (VolumeId(99), "gone", True)
    health = assess_cluster(five_node_cluster(), reports={1: NodeReport(stalled_feeds=stalled)}, voters=ALL)
    [finding] = checks_by_subject(health, "subscription-stalled").values()
    assert finding.what == mentions("'late'", "no longer advances", "'lost'", "missed")


def test_each_code_has_a_test_here() -> None:
    names = ("health_checks", "machine_health", "class_reports", "quota_checks", "space_usage")
    names += ("credential_terms",)
    text = "".join(Path(__file__).with_name(f"test_{name}.py").read_text() for name in names)
    assert [code for code in CODES if f'"{code}"' not in text] == []
