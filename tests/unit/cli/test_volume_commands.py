"""Output of volume commands against a scripted store: durability, clones and background work."""

from __future__ import annotations

import re
from types import SimpleNamespace
from typing import Any

import pytest

from blockstore.client.cloning import Sharing
from blockstore.codec.messages import (
    ChunkReport,
    CredentialView,
    Durability,
    FragmentReport,
    Protection,
    VolumeView,
)
from blockstore.errors import InvalidRequest, Unavailable
from blockstore.ids import ChunkId, MiB
from blockstore.models.object_history import Restored
from blockstore_cli.volumes import clones as flattening
from blockstore_cli.volumes import set_policy
from tests.unit.cli.scripted_store import ResultSequence, ScriptedCommands, ScriptedStore


@pytest.fixture
def say(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> ScriptedCommands:
    monkeypatch.setattr(flattening.time, "sleep", lambda seconds: None)
    return ScriptedCommands(monkeypatch, capsys)


def view(name: str, kind: str = "bucket", **facts: Any) -> VolumeView:
    return VolumeView(1, name, kind, "replicated(3)", 4, 2, **facts)


# --- durability

OF_POLICY = Protection("ec(4,2)", "", "", 0, 11.28, 13.57, 7.96, 0.5, 0.25, 2, 1, 0, "any 2 disks")
OF_VOLUME = Protection("ec(4,2)", "vm", "block", 12, 11.28, 13.57, 7.96, 0.5, 0.25, 2, 1, 0, "any 1 node")
REACHED = Protection("ec(4,2)", "photos", "bucket", 11, 11.28, 13.57, 7.96, 0.5, 0.25, 2, 1, 0, "any 1 node")
ASSUMED = (("disk_failures_a_year", 0.02), ("repair_bytes_per_second", 50.0 * MiB))


def test_durability_show_has_one_column_per_model(say: ScriptedCommands) -> None:
    result = Durability((OF_POLICY, OF_VOLUME, REACHED), True, "Yes, it could.", ASSUMED)
    say.to(ScriptedStore(durability=ResultSequence(result)))
    printed = say("durability show").splitlines()
    cells = [[cell.strip() for cell in line.split("  ") if cell.strip()] for line in printed[:4]]
    assert cells == [
        ["POLICY", "TARGET", "MARKOV", "ALIGNED WINDOWS", "MARKOV, ANY LOSS", "FAILURES TOLERATED NOW"],
        ["ec(4,2)", "-", "11.2 nines", "13.5 nines", "7.9 nines", "any 2 disks"],
        ["block vm", "12 nines", "11.2 nines", "13.5 nines", "7.9 nines", "any 1 node"],
        ["bucket photos", "11 nines", "11.2 nines", "13.5 nines", "7.9 nines", "any 1 node"],
    ]
    assert re.match(r"Block vm .*12 nines.* 11\.2 nines.* 0\.5 days", printed[5])
    assert printed[6].endswith("? Yes, it could.")
    assert re.search(r" 2% .* 50\.0 MiB/s", printed[7])
    facts = say.json("durability show")
    first, second, third = facts.pop("protections")
    assert facts == {"can_heal": True, "healing": "Yes, it could.", "assumed": dict(ASSUMED)}
    assert second == {
        "policy": "ec(4,2)", "volume": "vm", "kind": "block", "target_nines": 12, "reaches_target": False,
        "markov_nines": 11.28, "aligned_windows_nines": 13.57, "markov_any_nines": 7.96, "repair_days": 0.5,
        "burst_loss": 0.25, "survives_now": {"disks": 2, "nodes": 1, "zones": 0},
        "largest_event": "any 1 node",
    }  # fmt: skip
    assert (first["reaches_target"], third["reaches_target"]) == (None, True)


def chunk(*states: str, spare: int = 2, length: int = 100, seconds: float = 0.0) -> ChunkReport:
    fragments = tuple(FragmentReport(0 if state == "missing" else 7, state, 8) for state in states)
    return ChunkReport(ChunkId(1, 2, 3), "ec(4,2)", spare, length, fragments, seconds)


@pytest.mark.parametrize(
    ("report", "first", "fragment"),
    [
        (chunk("sound"), "2 more fragments. It has all", "disk 7: healthy"),
        (
            chunk("lost", spare=1, seconds=90.4),
            "1 more fragment\\. .* 90 s",
            "disk 7: .*disk is lost",
        ),
        (
            chunk("silent", spare=0),
            "0 more fragments.* unreachable node",
            "disk 7: .*unreachable",
        ),
        (
            chunk("missing", spare=-1, seconds=-1),
            "unreadable.* not known",
            "no disk: .*no disk",
        ),
        (chunk("leaving"), "It has all", "disk 7: .*drained"),
        (chunk("crowded"), "It has all", "disk 7: .*another fragment"),
        (
            chunk("damaged", seconds=0.1),
            " 1 s",
            "disk 7: .*damaged",
        ),
        (
            chunk("stuck", seconds=5),
            "another disk",
            "disk 7: .*cluster join",
        ),
        (
            chunk("making", length=-1, seconds=5),
            "still being written",
            "disk 7: .*disk 8",
        ),
    ],
)
def test_explain_reports_chunk_state_and_repair_time(
    say: ScriptedCommands, report: ChunkReport, first: str, fragment: str
) -> None:
    say.to(ScriptedStore(explain=ResultSequence([report])))
    printed = say("durability explain photos").splitlines()
    assert printed[0].startswith(f"Chunk {report.chunk}, ec(4,2): ")
    assert re.search(first, printed[0])
    assert re.match(f"  fragment 1, {fragment}", printed[1])
    assert say.json("durability explain photos")["chunks"] == [{
        "chunk": str(report.chunk), "policy": "ec(4,2)", "spare": report.spare, "seconds": report.seconds,
        "fragments": [{"disk": each.disk, "state": each.state, "made_on": 8} for each in report.fragments],
    }]  # fmt: skip


def test_explain_reports_fully_redundant_volume(say: ScriptedCommands) -> None:
    say.to(ScriptedStore(explain=ResultSequence([])))
    assert re.match(r"Every chunk of photos\b", say("durability explain photos"))


# --- credentials


def test_credentials_are_listed_with_role_and_state(say: ScriptedCommands) -> None:
    result = [
        CredentialView("ann", "admin", "a1" * 32, False),
        CredentialView("bob", "read", "b2" * 32, True, created=5.0),
    ]
    say.to(ScriptedStore(credentials=ResultSequence(result)))
    assert [line.split() for line in say("credential list").splitlines()] == [
        ["NAME", "ROLE", "STATE", "LAST", "USED", "FINGERPRINT", "KIND", "VOLUMES"],
        ["ann", "admin", "valid", "not", "recorded", "a1" * 8, "certificate", "(all)"],
        ["bob", "read", "revoked", "never", "b2" * 8, "certificate", "(all)"],
    ]
    common = {"s3": False, "buckets": [], "prefixes": [], "ends": None, "node": None, "overlap_ends": None}
    common |= {"volumes": [], "trees": [], "secrets": None, "last_used": None}
    assert say.json("credential list")["credentials"] == [
        {
            "name": "ann",
            "role": "admin",
            "fingerprint": "a1" * 32,
            "revoked": False,
            "state": "valid",
            "created": None,
            **common,
        },
        {
            "name": "bob",
            "role": "read",
            "fingerprint": "b2" * 32,
            "revoked": True,
            "state": "revoked",
            "created": 5.0,
            **common,
        },
    ]


@pytest.mark.parametrize(("options", "file"), [("", "trainer.pem"), ("--out keys/t.pem", "keys/t.pem")])
def test_credential_create_reports_key_file(say: ScriptedCommands, options: str, file: str) -> None:
    store = ScriptedStore(create_credential=ResultSequence(CredentialView("trainer", "write", "a1", False)))
    say.to(store)
    printed = say(f"credential create trainer --role write {options}")
    assert re.search(f"trainer .*write.* {file}.* secret", printed)
    assert say.json(f"credential create trainer --role write {options}") == {
        "name": "trainer", "role": "write", "fingerprint": "a1", "file": file, "volumes": [], "ends": None,
    }  # fmt: skip
    assert [(name, *map(str, rest)) for name, *rest in store.asked] == [
        (
            "create_credential",
            "trainer",
            "write",
            file,
            str(
                {
                    "volumes": None,
                    "hosts": (),
                    "nodes": 1,
                    "replace": (),
                    "gateway": False,
                    "expires_in": None,
                }
            ),
        )
    ] * 2


def test_credential_revoke_requires_confirmation(say: ScriptedCommands) -> None:
    store = ScriptedStore(
        fetched_access_keys=ResultSequence(["app"]), issued_certificates=lambda _: [], credentials=list
    )
    say.to(store)
    say("credential revoke trainer", code=64)
    assert store.asked == []
    assert say.json("credential revoke trainer --yes", code=65) == {
        "revoked": "trainer",
        "fetched_access_keys": ["app"],
        "issued_certificates": [],
        "nodes": [],
    }
    assert [call for call in store.asked if call[0] == "revoke_credential"] == [
        ("revoke_credential", "trainer")
    ]


@pytest.mark.parametrize(("joined", "named"), [(0, []), (1, [1]), (3, [2, 3]), (9, [])])
def test_revoke_fails_while_the_joined_node_is_a_member(say: ScriptedCommands, joined, named) -> None:
    views = [CredentialView("new", "join", "", True, node=joined)]
    machines = {1: "", 2: "a", 3: "a", 4: "", 5: "b"}
    nodes = [SimpleNamespace(node=node, machine=machine) for node, machine in machines.items()]
    no_secrets = dict.fromkeys(("fetched_access_keys", "issued_certificates"), lambda _: [])
    say.to(ScriptedStore(**no_secrets, credentials=lambda: views, nodes=lambda: nodes))
    assert say.json("credential revoke new --yes", code=65 if named else 0)["nodes"] == named


# --- clones

CLONES = tuple(f"c{number}" for number in range(7))


@pytest.mark.parametrize(
    ("clones", "named"),
    [(CLONES[:1], "c0"), (CLONES[:5], "c0, c1, c2, c3, c4"), (CLONES, "c0, c1, c2, c3, c4 and 2 more")],
)
def test_before_a_volume_is_deleted_its_clones_are_named(
    say: ScriptedCommands, clones: tuple[str, ...], named: str
) -> None:
    volume = SimpleNamespace(name="v", sharing=ResultSequence(Sharing(clones, 5 * MiB, 70 * MiB)))
    store = ScriptedStore(
        bucket=ResultSequence(volume),
        block_device=ResultSequence(volume),
        block_devices=ResultSequence([view("v", "block")]),
    )
    say.to(store)
    for line in ("bucket delete v", "block delete v"):
        say(line, code=64)
        assert re.match(rf".*: {named}\. .* 5\.0 MiB.* 70\.0 MiB\. Delete b", say.err)
    assert not [call for call in store.asked if call[0].startswith("delete")]


def test_failed_clone_lookup_does_not_block_deletion(say: ScriptedCommands) -> None:
    for error, prefix in (
        (Unavailable("Nobody is there."), "Could not check"),
        (InvalidRequest("Unfinished."), "Delete bucket"),
    ):
        volume = SimpleNamespace(name="v", sharing=ResultSequence(error))
        store = ScriptedStore(bucket=ResultSequence(volume))
        say.to(store)
        say("bucket delete v", code=64)
        assert say.err.startswith(prefix)
        assert say.json("bucket delete v --yes") == {"deleted": "v"}
        assert store.asked[-1] == ("delete_bucket", "v", {"even_held": False})
        say("bucket delete v --yes --even-held")
        assert store.asked[-1] == ("delete_bucket", "v", {"even_held": True})


def test_flatten_reports_wait_reasons_until_independent(say: ScriptedCommands) -> None:
    waits = [
        {"keys": 9, "flattened_values": 0, "flatten_waits_for": word}
        for word in ("", "turn", "turn", "room", "")
    ]
    volume = SimpleNamespace(name="copy", facts=ResultSequence(*waits), flatten=ResultSequence(None))
    clone, other = view("copy", clone_of="photos@one"), view("another", clone_of="photos@two")
    store = ScriptedStore(
        bucket=ResultSequence(volume), buckets=ResultSequence(*[[other, clone]] * 6, [other, view("copy")])
    )
    say.to(store)
    assert re.match(r"Bucket copy .*now independent", say("bucket flatten copy"))
    turn, space_note = say.err.splitlines()
    assert re.match(r"Bucket copy .*another clone", turn)
    assert re.match(r"Bucket copy .*space", space_note)
    store = ScriptedStore(bucket=ResultSequence(volume), buckets=ResultSequence([other, clone]))
    say.to(store)
    assert re.match(r"Bucket copy .*background.* photos@one", say("bucket flatten copy --no-wait"))
    assert say.json("bucket flatten copy --no-wait") == {"name": "copy", "clone_of": "photos@one"}
    volume.facts = ResultSequence({"keys": 9}, KeyboardInterrupt())
    say("bucket flatten copy", code=130)
    assert re.match(r"Bucket copy .*background", say.err)


@pytest.mark.parametrize("kind", ["bucket", "block"])
def test_show_reports_clone_parent(say: ScriptedCommands, kind: str) -> None:
    views = [
        view("a", kind, clone_of="p@one"),
        view("copy", kind, clone_of="p@two", is_flattening=True),
        view("z", kind),
    ]
    for name, clone_of, is_flattening in (("a", "p@one", False), ("copy", "p@two", True), ("z", "", False)):
        volume = SimpleNamespace(
            name=name, policy="ec(4,2)", facts=ResultSequence({"keys": 7}), snapshots=ResultSequence([])
        )
        store = ScriptedStore(
            bucket=ResultSequence(volume),
            block_device=ResultSequence(volume),
            buckets=ResultSequence(views),
            block_devices=ResultSequence(views),
            credentials=ResultSequence([]),
        )
        say.to(store)
        assert say.json(f"{kind} show {name}") == {
            "name": name, "policy": "ec(4,2)", "clone_of": clone_of, "is_flattening": is_flattening,
            "keys": 7, "snapshots": [],
        }  # fmt: skip


# --- policy changes


@pytest.mark.parametrize("shared", ["", "kept_for_clones_chunks", "foreign_chunks"])
def test_set_policy_reports_data_shared_with_clones(say: ScriptedCommands, shared: str) -> None:
    facts = {"epoch": 4, "bytes_of_former_policy": 0, "kept_for_clones_chunks": 0, "foreign_chunks": 0}
    volume = SimpleNamespace(name="v", facts=ResultSequence(facts | ({shared: 1} if shared else {})))
    say.to(
        ScriptedStore(
            bucket=ResultSequence(volume),
            change_policy=ResultSequence(view("v")),
            buckets=ResultSequence([]),
            block_devices=ResultSequence([]),
        )
    )
    printed = say("bucket set-policy v replicated(3)")
    assert ("All data" in printed, "flatten" in printed) == (not shared, bool(shared))


@pytest.mark.parametrize("kind", ["bucket", "block"])
def test_set_policy_waits_until_conversion_finishes(
    say: ScriptedCommands, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    waits: list[float] = []
    monkeypatch.setattr(set_policy.time, "sleep", waits.append)
    facts = [
        {"epoch": epoch, "bytes_of_former_policy": left} for epoch, left in ((3, 0), (4, 8), (4, 5), (4, 0))
    ]
    volume = SimpleNamespace(name="v", facts=ResultSequence(*facts))
    store = ScriptedStore(
        bucket=ResultSequence(volume),
        block_device=ResultSequence(volume),
        change_policy=ResultSequence(view("v")),
        buckets=ResultSequence([]),
        block_devices=ResultSequence([]),
    )
    say.to(store)
    printed = say(f"{kind} set-policy v replicated(3)")
    assert "replicated(3)" in printed
    assert "background" not in printed
    assert len(waits) == 3
    assert store.asked[-1] == ("change_policy", "v", "replicated(3)", {"durability": None})
    printed = say(f"{kind} set-policy v --durability 9 --no-wait")
    assert re.search(r"replicated\(3\).* background", printed)
    assert store.asked[-1] == ("change_policy", "v", None, {"durability": "9"})
    assert say.json(f"{kind} set-policy v replicated(3)") == {"name": "v", "policy": "replicated(3)"}


# --- undo


def test_the_command_that_undoes_a_restore_has_the_same_credentials(say: ScriptedCommands) -> None:
    """The undo command names the safety snapshot, whatever was restored."""
    done = Restored("one", 1, 2, 3, "before-restore")
    volume = SimpleNamespace(
        name="b", snapshots=ResultSequence([SimpleNamespace(name="one")]), restore=ResultSequence(done)
    )
    volume.rollback, volume.rules = volume.restore, ResultSequence([])
    volume.at = lambda moment: SimpleNamespace(list=lambda prefix: [f"{prefix}x"])
    say.to(ScriptedStore(bucket=ResultSequence(volume)))
    store_options = "--store tcp://10.0.0.1:7440 --credentials my.pem"
    for line, undo in (
        ("restore b:x --at one", "restore b:x --at before-restore"),
        ("restore -r b:d --at one", "restore -r b:d --at before-restore"),
        ("restore -r b:d --at one --to e", "restore -r b:e/ --at before-restore"),
        ("snapshot rollback b@one", "snapshot rollback b@before-restore"),
    ):
        assert say.json(f"{line} --yes {store_options}") == {
            "snapshot": "one", "added": 1, "changed": 2, "removed": 3, "safety": "before-restore",
            "undo": f"blockstore {undo} {store_options}",
        }  # fmt: skip


# --- empty and unfinished states


def test_empty_store_suggests_create_command(say: ScriptedCommands) -> None:
    say.to(ScriptedStore(buckets=ResultSequence([]), block_devices=ResultSequence([])))
    assert "`blockstore bucket create NAME`" in say("bucket list")
    assert "`blockstore block create NAME SIZE`" in say("block list")
    assert say.json("bucket list") == {"buckets": []}
    assert say.json("block list") == {"devices": []}
    assert say("ls") == ""
    assert say.json("ls") == {"buckets": []}


def test_unfinished_device_is_listed_and_deletable(say: ScriptedCommands) -> None:
    store = ScriptedStore(
        block_devices=ResultSequence([view("v", "block")]),
        block_device=ResultSequence(InvalidRequest("Its making was cut short.")),
    )
    say.to(store)
    assert "unfinished" in say("block list")
    assert say.json("block list")["devices"][0]["size_bytes"] == 0
    say("block delete v", code=64)
    assert re.match(r"Delete block device 'v' .*snapshots\? ", say.err)
    assert say.json("block delete v --yes") == {"deleted": "v"}
    assert store.asked[-1] == ("delete_block_device", "v", {"even_held": True})


def test_ctrl_c_leaves_conversion_and_scrub_running(
    say: ScriptedCommands, monkeypatch: pytest.MonkeyPatch
) -> None:
    volume = SimpleNamespace(name="v", facts=ResultSequence({"epoch": 4, "bytes_of_former_policy": 9}))
    disk = SimpleNamespace(disk=1, finished=0.0, total_bytes=9, read_bytes=1, n_damaged=0, is_paced=False)
    say.to(
        ScriptedStore(
            bucket=ResultSequence(volume),
            change_policy=ResultSequence(view("v")),
            buckets=ResultSequence([]),
            block_devices=ResultSequence([]),
            status=ResultSequence(SimpleNamespace(nodes=[])),
            scrub=ResultSequence([disk]),
        )
    )
    monkeypatch.setattr(set_policy.time, "sleep", ResultSequence(KeyboardInterrupt()))
    say("bucket set-policy v replicated(3)", code=130)
    assert re.search(r"\bv .*background", say.err)
    say("cluster scrub --wait", code=130)
    assert re.search(r"scrub .*background", say.err)


# --- creation


def test_create_commands_forward_options(say: ScriptedCommands) -> None:
    device = SimpleNamespace(name="v", size=MiB, policy="ec(4,2)")
    store = ScriptedStore(create_bucket=ResultSequence(view("b")), create_block_device=ResultSequence(device))
    say.to(store)
    usual = {"policy": None, "durability": None}
    for options, changed in (
        ([], {}),
        (["--policy", "ec(4,2)"], {"policy": "ec(4,2)"}),
        (["--durability", "9"], {"durability": "9"}),
    ):
        line = " ".join(options)
        say(f"bucket create b {line}")
        say(f"bucket create b --exist-ok {line}")
        say(f"block create v 1M {line}")
        assert store.asked == [
            ("create_bucket", "b", {**usual, **changed, "exist_ok": False}),
            ("create_bucket", "b", {**usual, **changed, "exist_ok": True}),
            ("create_block_device", "v", MiB, {**usual, **changed, "exist_ok": False, "writable": False}),
        ]
        store.asked.clear()
