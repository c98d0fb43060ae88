"""Administrative requests and node plans, sent through a `Store`."""

import pytest
import trio
from msgspec.structs import replace

from blockstore.codec import messages as m
from blockstore.errors import InvalidRequest, NotFound, PlanOutdated, Unavailable
from blockstore.ids import DiskId, GiB, MiB, NodeId
from tests.unit.client.fake_store import some_bytes

IN_VIRTUAL_TIME = True  # read by conftest.py


def fields(message):
    return {name: getattr(message, name) for name in message.__struct_fields__ if name != "request"}


@pytest.mark.parametrize(
    ("work", "expected"),
    [
        (lambda store: store.drain_node(2), (m.ChangeNode, 2, "leaving", False)),
        (lambda store: store.keep_node(2), (m.ChangeNode, 2, "active", False)),
        (lambda store: store.pause_node(2), (m.ChangeNode, 2, "paused", False)),
        (lambda store: store.move_node(2, ["hall", "rack"]), (m.ChangeZone, 2, ("hall", "rack"))),
        (lambda store: store.mute("c", 60.0, of="7"), (m.MuteFact, "c", "7", 60.0)),
        (lambda store: store.mute("c", 60.0), (m.MuteFact, "c", "", 60.0)),
        (lambda store: store.unmute("c", of="7"), (m.UnmuteFact, "c", "7")),
        (
            lambda store: store.set_schedule("photos", "hourly=3", at="2:30", zone="Asia/Tokyo"),
            (m.SetSchedule, "photos", "hourly=3", "Asia/Tokyo", 150),
        ),
        (
            lambda store: store.set_backup_schedule(
                "s3://x", "weekly=3", "secret", zone="UTC", node=2, environment={"AWS_REGION": "here"}
            ),
            (m.SetBackupSchedule, "s3://x", "weekly=3", "UTC", 0, 2, "secret", (("AWS_REGION", "here"),)),
        ),
        (
            lambda store: store.remove_backup_schedule("s3://x"),
            (m.SetBackupSchedule, "s3://x", "", "", 0, 0, "", ()),
        ),
        (lambda store: store._note_backup(7, "s3://x", 5.0), (m.NoteBackup, 7, "s3://x", 5.0)),
        (lambda store: store.remove_schedule("photos"), (m.SetSchedule, "photos", "", "", 0)),
        (lambda store: store.revoke_credential("alice"), (m.RevokeCredential, "alice")),
        (
            lambda store: store.change_policy("photos", "ec(2,1)"),
            (m.ChangePolicy, "photos", "ec(2,1)", 0, True),
        ),
        (
            lambda store: store.change_policy("photos", durability="9 nines"),
            (m.ChangePolicy, "photos", "", 9, True),
        ),
        (
            lambda store: store.create_bucket("new", durability="9 nines", exist_ok=True),
            (m.CreateVolume, "new", "bucket", "", True, 9, True),
        ),
        (
            lambda store: store.create_bucket("new", policy="ec(2,1)"),
            (m.CreateVolume, "new", "bucket", "ec(2,1)", False, 0, True),
        ),
    ],
)
async def test_admin_call_sends_expected_request(opened, bucket, work, expected):
    fake, store = opened
    await work(store)
    kind, *values = expected
    message = next(message for _, message in reversed(fake.heard) if isinstance(message, kind))
    assert list(fields(message).values()) == values


async def test_request_ids_are_unique(opened):
    """The control plane treats a repeated ID as a retry and ignores the request."""
    fake, store = opened
    for node in (1, 2, 3):
        await store.drain_node(node)
        await store.keep_node(node)
    requests = [message.request for _, message in fake.heard if isinstance(message, m.ChangeNode)]
    assert len(set(requests)) == 6


async def test_lost_response_is_retried_with_same_id(opened):
    fake, store = opened
    fake.fail_next(m.ChangeNode, "lose answer", "hang up")
    await store.drain_node(2)
    requests = {message.request for _, message in fake.heard if isinstance(message, m.ChangeNode)}
    assert len(requests) == 1


# --- draining and removing nodes


def status_of(node, live=True, state="active", used=GiB, last_copies=()):
    disks = ((DiskId(node), 100 * GiB, used, "active"),)
    return m.NodeStatus(
        NodeId(node), live, True, 1, "", (f"rack-{node}",), disks, state, last_copies=last_copies
    )


@pytest.fixture
def four(opened):
    """A store with four nodes, the last of which is offline."""
    fake, store = opened
    fake.statuses = (
        *(status_of(node) for node in (1, 2, 3)),
        status_of(4, live=False, last_copies=("photos",)),
    )
    return store


def changes_of(fake):
    result = [message for _, message in fake.heard if isinstance(message, m.ChangeNode)]
    return [(item.node, item.state, item.accept_loss) for item in result]


async def test_live_node_is_drained_before_removal(fake, four):
    await four.remove_node(2)
    assert changes_of(fake) == [(2, "retiring", False)]


@pytest.mark.parametrize("accept_loss", [False, True])
async def test_offline_node_is_removed_immediately(fake, four, accept_loss):
    await four.remove_node(4, accept_loss=accept_loss)
    assert changes_of(fake) == [(4, "gone", accept_loss)]


async def test_plan_reports_data_to_move_and_applies_unchanged(fake, four):
    fake.statuses = (*fake.statuses, status_of(5, used=3 * GiB))
    plan = await four.plan_node("drain", 5)
    assert (plan.action, plan.node, plan.n_bytes, plan.n_nodes) == ("drain", 5, 3 * GiB, 3)
    assert plan.seconds == pytest.approx(3 * GiB / (32 * MiB))
    assert "copied" in plan.safety
    assert await four.apply_plan(plan.digest) == plan
    removal = await four.plan_node("remove", 4)
    assert removal.last_copies == ("photos",)
    assert "LOST" in removal.safety
    await four.apply_plan(removal.digest, accept_loss=True)
    assert changes_of(fake) == [(5, "leaving", False), (4, "gone", True)]


async def test_plan_keeps_enough_machines_for_the_policies(fake, four):
    fake.statuses = tuple(replace(status_of(node), machine=name) for node, name in enumerate("aabc", 1))
    await four.create_bucket("b", policy="replicated(3,domain=machine)")
    await four.plan_node("drain", 1)
    with pytest.raises(InvalidRequest, match="2 machines"):
        await four.plan_node("drain", 3)


async def test_plan_lists_backups_that_lose_their_node(fake, four):
    def to(repository, node):
        return m.BackupScheduleView(repository, "24h", "UTC", 0, 1.0, NodeId(node), 2.0, "")

    fake.backup_schedules = (to("/mnt/a", 4), to("/mnt/b", 1), to("s3://c", 0))
    assert (await four.plan_node("remove", 4)).backups == ("/mnt/a",)
    assert (await four.plan_node("drain", 1)).backups == ()


@pytest.mark.parametrize("change", ["died", "fuller", "left", "another", "zone", "policy"])
async def test_outdated_plan_is_rejected(fake, four, change):
    plan = await four.plan_node("drain", 1)
    first, second, *others = fake.statuses
    if change == "policy":
        await four.create_bucket("b", policy="replicated(2)")
    else:
        fake.statuses = {
            "died": (first, second, *others[:-1], status_of(4, last_copies=("photos",))),
            "fuller": (first, status_of(2, used=20 * GiB), *others),
            "left": (first, status_of(2, state="leaving"), *others),
            "another": (first, second, *others, status_of(5)),
            "zone": (first, m.NodeStatus(NodeId(2), True, True, 1, "", ("moved",), second.disks), *others),
        }[change]
    with pytest.raises(PlanOutdated):
        await four.apply_plan(plan.digest)
    assert changes_of(fake) == []


async def test_infeasible_plan_reports_the_reason(fake, four):
    await four.create_bucket("photos", policy="replicated(3)")
    with pytest.raises(InvalidRequest, match=r"node 1\b.*\b2 nodes.*replicated\(3\).* 3\b"):
        await four.plan_node("drain", 1)
    await four.plan_node("remove", 4)
    fake.statuses = (*fake.statuses, status_of(5), status_of(6, state="leaving"))
    await four.plan_node("drain", 1)
    assert (await four.plan_node("replace", 4, 5)).successor == 5
    for wrong, pattern in (
        (("replace", 4, 4), "itself"),
        (("replace", 1, 4), "node keep 4"),
        (("replace", 1, 6), "node keep 6"),
    ):
        with pytest.raises(InvalidRequest, match=pattern):
            await four.plan_node(*wrong)
    with pytest.raises(NotFound, match="node 9"):
        await four.plan_node("drain", 9)
    fake.statuses = (status_of(1, used=99 * GiB), *(status_of(node, used=70 * GiB) for node in (2, 3, 5)))
    with pytest.raises(InvalidRequest, match="bytes free"):
        await four.plan_node("drain", 1)
    for wrong in ("", "drain", "drain-1-0", "drain-x-0-1", "explode-1-0-1", "drain-1-0-1-1"):
        with pytest.raises(InvalidRequest, match="--dry-run"):
            await four.apply_plan(wrong)


# --- node info


async def test_vitals_report_signed_clock_skew(opened):
    fake, store = opened
    fake.ahead = {NodeId(1): 100.0, NodeId(3): -50.0}
    result = await store.vitals()
    assert [item.told.node for item in result] == [1, 2, 3]
    assert [round(item.ahead_seconds) for item in result] == [100, 0, -50]


async def test_unresponsive_node_is_skipped_quickly(opened):
    fake, store = opened
    fake.paused.add(NodeId(2))
    began = trio.current_time()
    assert [item.told.node for item in await store.vitals()] == [1, 3]
    assert [item.disk for item in await store.scrub()] == [7, 9]
    assert trio.current_time() - began < 4.0
    with pytest.raises(Unavailable, match=r"[Nn]ode 2\b"):
        await store.scrub(begin=True)
    fake.paused.clear()
    assert [item.disk for item in await store.scrub(begin=True)] == [7, 8, 9]


async def test_vitals_reconnect_after_disconnect(opened):
    fake, store = opened
    fake.fail_next(m.FetchVitals, "hang up")
    assert [item.told.node for item in await store.vitals()] == [1, 2, 3]


# --- explaining chunk durability


async def test_an_object_is_explained_by_its_own_chunks(opened, bucket):
    fake, store = opened
    await bucket.put("large", some_bytes(MiB))
    fake.move("photos", 3)  # the new owner uses other chunks
    await bucket.put("other", some_bytes(MiB + 1))
    await bucket.put("small", b"1")
    keys = fake.volumes["photos"].keys
    own = {name: {item.chunk for item in keys[name][-1].extents} for name in (b"large", b"other")}
    assert own[b"large"].isdisjoint(own[b"other"])
    for name, chunks in own.items():
        assert {item.chunk for item in await store.explain(f"photos:{name.decode()}")} == chunks
    assert await store.explain("photos:small") == (), "it is in the journal"
    assert {item.chunk for item in await store.explain("photos")} == set(fake.volumes["photos"].chunks)
    [chunk] = own[b"large"]
    [report] = await store.explain(f"{chunk.volume}.{chunk.epoch}.{chunk.number}")
    assert report.chunk == chunk


@pytest.mark.parametrize(
    ("what", "says"),
    [
        ("other", "bucket or block device 'other'"),
        ("other:x", "bucket or block device 'other'"),
        ("photos:never", "object 'never' in bucket 'photos'"),
        ("99.1.1", "chunk 99.1.1"),
        ("{volume}.1.999", "chunk"),
    ],
)
async def test_explain_names_the_missing_target(opened, bucket, what, says):
    with pytest.raises(NotFound, match=says):
        await opened[1].explain(what.format(volume=bucket._view.volume))
