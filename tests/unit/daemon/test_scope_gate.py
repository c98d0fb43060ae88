"""Invariant 25 on a real node: a certificate with a scope sends every request about a foreign volume."""

from __future__ import annotations

from contextlib import asynccontextmanager
from dataclasses import replace

import msgspec
import pytest

from blockstore.codec import messages as m
from blockstore.codec.scope import parse_scope
from blockstore.codec.wire.general_messages import _response_type
from blockstore.control.admission import admit
from blockstore.control.scope_filters import FILTERS
from blockstore.daemon.scope_gate import APPENDS, CONTROL_RULES, OWNER_OPERATIONS, ScopeGate
from blockstore.errors import BlockStoreError, Busy, NotFound, PermissionDenied
from blockstore.ids import ChunkId, RequestId, SessionId, VolumeId
from blockstore.runtime.interfaces import Peer
from tests.support.node_harness import running
from tests.support.waiting import async_wait_until
from tests.unit.daemon.test_roles import ALLOWED_ROLES, OPS, RPC_MESSAGES, Call, minimal_value

REFUSED = """
    FetchAccessKey FetchAdmission FetchEvents FetchDurability FetchSite FetchMirrorSettings ChangeArchive
    RecordArchiveCheck NoteBackupLocks NoteBackupRun ReportUse
""".split()  # noqa: SIM905
"""What the role `write` may send only without a scope."""
SECRET = "speech-secret"
ADMIN = Peer("client", "admin", "admin")
FINGERPRINT = "a" * 64


def test_every_request_is_ruled_or_listed_as_refused():
    ruled = {*CONTROL_RULES, *APPENDS, *OWNER_OPERATIONS, m.SnapshotClone, m.ReadFragments, m.LocateFragment}
    for_writers = {name for name, roles in ALLOWED_ROLES.items() if "write" in roles}
    assert {kind.__name__ for kind in ruled} == for_writers - set(REFUSED)
    assert {_response_type(kind) for kind in CONTROL_RULES} == FILTERS.keys()


class Team:
    """A node with the buckets `vision-a`, `imagenet` and `SECRET`, and the peer of the team `vision`."""

    def __init__(self, harness):
        self.harness, self.store, self.views = harness, harness.store, harness.node.control.views
        self.peer, self._n_requests = ADMIN, 0

    def request(self):
        self._n_requests += 1
        return RequestId(SessionId(5), self._n_requests)

    async def send(self, message, peer=None):
        call = Call(peer or self.peer, message)
        self.harness.node._handle(call)
        await async_wait_until(lambda: call.outcome is not None)
        return call.outcome

    def volume(self, name):
        return self.views.volume_by_name(name).volume

    async def ask(self, name, op):
        return await self.send(m.VolumeCall(self.volume(name), 0, self.request(), 0, op))

    async def set_scope(self, *entries):
        await self.send(m.SetScope("vision", parse_scope(entries, "write"), self.request()), ADMIN)

    async def range_of(self, name):
        call = m.VolumeCall(self.volume(name), 0, self.request(), 0, m.Lookup(b"big"))
        found = await self.send(call, ADMIN)
        extent = found.entry.extents[0]
        return m.FragmentRange(found.placements[extent.chunk].disks[0], extent.chunk, extent.offset, 10)


@asynccontextmanager
async def team(tmp_path):
    async with running(tmp_path / "store") as harness:
        case, harness.node._scope_gate = Team(harness), ScopeGate(harness.node.control)  # as with TLS
        for name in (SECRET, "imagenet", "vision-a"):
            bucket = await case.store.create_bucket(name)
            await bucket.put("big", bytes(1 << 20))
            await bucket.snapshot("v1")
        scope = parse_scope(["vision-*", "imagenet:read"], "write")
        await case.send(m.CreateScopedCredential("vision", "write", FINGERPRINT, case.request(), scope=scope))
        case.peer = admit(case.views, FINGERPRINT, "client", "vision")
        yield case


def aim_at(kind, volume, part):
    """Return a request of this type in which every name, ID and chunk is that of the volume `SECRET`."""
    message, values = (
        minimal_value(kind),
        {"name": SECRET, "bucket": SECRET, "clone": SECRET, "ranges": (part,)},
    )
    values |= {"volume": SECRET if kind in (m.FetchView, m.FetchAuditTrail) else volume, "chunk": part.chunk}
    values |= {"disk": part.disk, "epoch": part.chunk.epoch}
    if kind in (m.LookupMany, m.ListVersions):  # Their fields of these names have other types.
        return message
    if kind is m.AppendStaged:
        return m.AppendStaged(aim_at(m.AppendFragment, volume, part), 1)
    return msgspec.structs.replace(
        message, **{key: values[key] for key in values.keys() & message.__struct_fields__}
    )


def list_foreign_requests(volume, part):
    for name in ALLOWED_ROLES:
        message = aim_at(RPC_MESSAGES.get(name) or OPS[name], volume, part)
        yield m.VolumeCall(volume, 0, RequestId(SessionId(5), 999), 0, message) if name in OPS else message


def reveals_nothing(message, outcome):
    """Return True for a refusal, or for a listing without the name. An error may repeat a requested name."""
    if isinstance(outcome, BlockStoreError):
        return isinstance(outcome, PermissionDenied) and (
            SECRET in repr(message) or SECRET not in str(outcome)
        )
    names_volume = SECRET in repr(message) or getattr(message, "volume", 0) or hasattr(message, "chunk")
    return SECRET not in repr(outcome) and (not names_volume or outcome == m.AuditTrail((), outcome.next))


async def test_no_request_reveals_or_changes_a_foreign_volume(tmp_path):
    async with team(tmp_path) as case:
        store, volume, part = case.store, case.volume(SECRET), await case.range_of(SECRET)
        await store.set_delete_logging(SECRET, True)
        await (await store.bucket(SECRET)).clone("v1", "vision-gift")
        await (await store.bucket("imagenet")).clone("v1", f"{SECRET}-2")
        await store.create_access_key(SECRET, "read")
        service = case.harness.node.host.find_service(volume)
        before = service.used_at, service.state.changed, case.views.state.folder_modified("audit-changes/")
        for message in list_foreign_requests(volume, part):
            assert reveals_nothing(message, await case.send(message)), message
        assert before == (
            service.used_at,
            service.state.changed,
            case.views.state.folder_modified("audit-changes/"),
        )
        assert await case.send(m.FetchDeleteLogging()) == m.DeleteLogging(())
        listing = await case.send(m.ListVolumes())
        assert [view.name for view in listing.volumes] == ["imagenet", "vision-a", "vision-gift"]
        assert (listing.is_complete, (await case.send(m.ListVolumes(), ADMIN)).is_complete) == (False, True)
        for message in (
            m.FetchView("vision-gift"),
            m.CreateVolume("vision-gift", "bucket", "", True, case.request()),
        ):
            assert SECRET not in repr(await case.send(message))


async def test_refusal_does_not_depend_on_existence(tmp_path):
    async with team(tmp_path) as case:
        errors = [
            str(await case.send(m.FetchView(name))).replace(name, "") for name in (SECRET, "speech-none")
        ]
        assert errors[0] == errors[1]


async def test_each_range_of_a_read_is_checked(tmp_path):
    async with team(tmp_path) as case:
        own, shared, foreign = [await case.range_of(name) for name in ("vision-a", "imagenet", SECRET)]
        assert (await case.send(m.ReadFragments((own, shared)))).failed == {}
        for ranges in ((own, foreign), (foreign, own)):
            assert isinstance(await case.send(m.ReadFragments(ranges)), PermissionDenied)


async def test_role_is_that_of_the_volume(tmp_path):
    async with team(tmp_path) as case:
        assert isinstance(await case.ask("imagenet", m.SnapshotList()), m.SnapshotRecords)
        assert isinstance(await case.ask("vision-a", m.SnapshotDelete("v1")), m.Ok)
        for op in (m.SnapshotDelete("v1"), m.Delete(b"big"), m.Grant(), m.SnapshotClone("v1", "imagenet")):
            assert isinstance(await case.ask("imagenet", op), PermissionDenied), op
        assert isinstance(await case.send(m.DeleteVolume("imagenet", case.request())), PermissionDenied)
        setting = m.SetBucketSetting("vision-a", case.volume("imagenet"), "tags", "{}", case.request())
        assert isinstance(await case.send(setting), PermissionDenied)


async def test_clone_needs_its_name_and_all_its_bases(tmp_path):
    async with team(tmp_path) as case:
        assert isinstance(await case.ask("imagenet", m.SnapshotClone("v1", "speech-b")), PermissionDenied)
        assert await case.ask("imagenet", m.SnapshotClone("v1", "vision-b")) == m.Ok()
        shared = await case.range_of("imagenet")
        await case.store.delete_bucket("imagenet")
        assert (await case.send(m.ReadFragments((shared,)))).failed == {}
        await case.set_scope("vision-*")
        assert isinstance(await case.ask("vision-b", m.ListKeys()), PermissionDenied)
        assert isinstance(await case.send(m.ReadFragments((shared,))), PermissionDenied)
        assert isinstance(await case.send(m.FlattenVolume("vision-b", case.request())), PermissionDenied)
        assert await case.send(m.DeleteVolume("vision-b", case.request())) == m.Ok()


async def test_deleted_and_unknown_volumes(tmp_path):
    async with team(tmp_path) as case:
        part = await case.range_of("vision-a")
        await case.store.delete_bucket("vision-a")
        assert isinstance(await case.send(m.ReadFragments((part,))), NotFound)
        newer = ChunkId(VolumeId(case.views.next_id("volume")), 1, 1)
        assert isinstance(await case.send(m.LocateFragment(part.disk, newer)), Busy)


@pytest.mark.parametrize("change", ["narrowing", "revocation"])
async def test_cached_decision_ends_with_the_scope(tmp_path, change):
    async with team(tmp_path) as case:
        assert isinstance(await case.ask("vision-a", m.ListKeys()), m.KeyPage)
        if change == "narrowing":
            await case.set_scope("imagenet:read")
        else:
            await case.send(m.RevokeCredential("vision", case.request()), ADMIN)
            scope = parse_scope(["*"], "write")
            again = m.CreateScopedCredential("vision", "write", "b" * 64, case.request(), scope=scope)
            assert await case.send(again, ADMIN) == m.Ok()
            assert isinstance(await case.send(m.ListVolumes()), PermissionDenied)
            assert isinstance(
                await case.send(m.ListVolumes(), replace(case.peer, fingerprint="b" * 64)), m.Volumes
            )
        assert isinstance(await case.ask("vision-a", m.ListKeys()), PermissionDenied)


async def test_advice_names_no_foreign_clone(tmp_path):
    async with team(tmp_path) as case:
        services, volume = case.harness.node._owner_services, case.volume("vision-a")
        for clone, is_named in (("vision-b", True), (SECRET, False)):
            services.retained[volume] = (
                m.RetainedSpace("vision-a", "", 1 << 30, n_clones=1, clones=(clone,)),
            )
            assert (clone in services.advise_own_deletions(volume, ())) == is_named
