"""Scopes, limits and the records of fetched secrets in the control plane's state."""

from __future__ import annotations

import random
from contextlib import suppress

import pytest

from blockstore.codec import messages as m
from blockstore.codec.files.control_record import AuditRecord, Transaction
from blockstore.codec.scope import find_role, format_scope, overlap, parse_scope
from blockstore.control.admission import admit, decide_admission
from blockstore.control.state import audit_trail, limits, scopes
from blockstore.control.state.limits import count_volumes, list_limits
from blockstore.control.state.machine import ControlState
from blockstore.control.state.views import Views
from blockstore.control.transactions import (
    commands,
    credential_rotation,
    credential_terms,
    credentials,
    fetched_secrets,
)
from blockstore.control.transactions.deleted_parents import remove_deleted_parent
from blockstore.errors import (
    AlreadyExists,
    Busy,
    InvalidRequest,
    LimitExceeded,
    NotFound,
    PermissionDenied,
    TransactionConflict,
    from_wire,
    to_wire,
)
from blockstore.ids import MiB
from blockstore.runtime.interfaces import Peer
from tests.support.seeds import seeds
from tests.unit.control.cluster_state import ControlStateHarness, fingerprint

ADMIN = Peer("client", "admin", "admin")


class Cluster(ControlStateHarness):
    def __init__(self):
        super().__init__(1)

    def certify(self, name, number, *entries, role="write"):
        scope = parse_scope(entries, role) if entries else None
        arguments = {"name": name, "role": role, "fingerprint": fingerprint(number), "scope": scope}
        self.apply(credentials.create_credential(self.views, request=self.requests.next(), **arguments))
        return admit(self.views, fingerprint(number), "client", name)

    def set_scope(self, name, *entries):
        message = m.SetScope(name, parse_scope(entries, "write"), self.requests.next())
        if transaction := credentials.set_scope(self.views, message):
            self.apply(transaction)

    def clone(self, source, name):
        parent = self.views.volume_by_name(source)
        transaction = commands.create_clone(
            self.views, self.nodes, parent=parent, lineage=commands.lineage_of(self.views, parent.volume),
            snapshot="s", anchor=1, name=name, root=b"", created=1.0, request=self.requests.next(),
        )  # fmt: skip
        self.apply(transaction)

    def delete(self, name):
        self.apply(commands.delete_volume(self.views, name=name, request=self.requests.next()))

    def limit(self, pattern, n_bytes=None, n_volumes=None):
        self.apply(
            limits.set_limit(self.views, m.SetLimit(pattern, n_bytes, n_volumes, self.requests.next()))
        )

    def rotate(self, name, new, overlap):
        old = self.views.credential(name).fingerprint
        message = m.RotateCredential(name, old, new, overlap, self.requests.next())
        self.apply(credential_rotation.rotate_credential(self.views, message, ADMIN, 0.0))

    def create_key(self, name):
        message = m.CreateAccessKey(name, "read", (), fingerprint(len(self.state)), self.requests.next())
        self.apply(credentials.create_access_key(self.views, message, bytes(32)))

    def revoke(self, name):
        self.apply(credentials.revoke_credential(self.views, name=name, request=self.requests.next()))


# --- patterns


def test_highest_matching_role_applies():
    entries = ("vision-*:read", "vision-a", "vision-b*:edit")
    scope = parse_scope(entries, "write")
    names = ("vision-a", "vision-ab", "vision-b", "vision-", "vision", "vision-a#3", "")
    assert [find_role(scope, name) for name in names] == ["write", "read", "edit", "read", "", "", ""]
    assert format_scope(scope, "write") == entries
    assert not find_role(parse_scope(["*"], "read"), "#recall-3")


@pytest.mark.parametrize(
    "entry",
    ["", "Vision", "*a", "a*b", "a**", "a?", "a/b", "a:", "a:write", "a:admin", "a,b", " a", "a\n", "a" * 64],
)
def test_invalid_entry_is_refused(entry):
    with pytest.raises(InvalidRequest):
        parse_scope([entry], "edit")


@pytest.mark.parametrize(
    ("n_entries", "role"), [(0, "edit"), (101, "edit"), (1, "admin"), (1, "mirror"), (1, "")]
)
def test_invalid_scope_is_refused(n_entries, role):
    with pytest.raises(InvalidRequest):
        parse_scope([f"v{number}" for number in range(n_entries)], role)


def test_patterns_overlap_if_a_name_matches_both():
    names = ["a", "b", "ab", "aba", "abb"]
    patterns = ["*", *names, *(f"{name}*" for name in names)]
    for first in patterns:
        for second in patterns:
            both = ((first, "read"),), ((second, "read"),)
            assert overlap(first, second) == any(
                all(find_role(each, name) for each in both) for name in names
            )


# --- scopes


@pytest.mark.parametrize("seed", seeds(20))
def test_no_readable_chunk_holds_foreign_bytes(seed):
    """A volume's chunks hold what was written to it, and from the start of flattening its bases' data too."""
    rng, cluster = random.Random(seed), Cluster()
    views, names, patterns = (
        cluster.views,
        ["a1", "a2", "a3", "b1", "b2"],
        ["a*", "a1", "a2:read", "b1:read", "b*"],
    )
    peer = cluster.certify("team", 100, "a*")
    written_to, bases, flattened, n_readable = {}, {}, set(), 0
    for _ in range(150):
        action, name, other = rng.choice("ccllddfs"), rng.choice(names), rng.choice(names)
        source, new = views.volume_by_name(other), views.next_id("volume")
        with suppress(AlreadyExists, NotFound, InvalidRequest):
            if action == "c":
                cluster.create(name)
                written_to[new], bases[new] = name, []
            elif action == "l" and source:
                cluster.clone(other, name)
                inherited = [] if source.volume in flattened else bases[source.volume]
                written_to[new], bases[new] = name, [source.volume, *inherited]
            elif action == "d":
                cluster.delete(name)
            elif action == "f" and source and views.clone(source.volume):
                cluster.apply(
                    commands.end_clone(views, volume=source.volume, request=cluster.requests.next())
                )
                flattened.add(source.volume)
            elif action == "s":
                cluster.set_scope("team", *rng.sample(patterns, 2))
        for volume in written_to:
            if removal := remove_deleted_parent(views, volume=volume, request=cluster.requests.next()):
                cluster.apply(removal)
        scope, live = (
            scopes.find_scope(views, peer),
            {each.volume for each in views.volumes() if "#" not in each.name},
        )
        sources = {each: [each, *([] if each in flattened else bases[each])] for each in written_to}
        usable = {each for each in live if all(find_role(scope, written_to[base]) for base in sources[each])}
        readable = set()
        for volume in written_to:
            with suppress(PermissionDenied, NotFound):
                scopes.require_volume(views, peer, volume)
                readable.add(volume)
        needed = {base for each in usable for base in sources[each]}
        assert all(find_role(scope, written_to[base]) for each in readable for base in sources[each])
        assert usable <= readable <= needed
        assert needed - live <= readable
        n_readable += len(readable)
    assert n_readable


def test_lagging_replica_delays_a_new_volume():
    cluster, lagging = Cluster(), ControlState()
    peer = cluster.certify("team", 100, "a*")
    lagging.restore(cluster.state.to_snapshot())
    cluster.create("a1")
    with pytest.raises(Busy):
        scopes.require_volume(Views(lagging), peer, 1)
    lagging.restore(cluster.state.to_snapshot())
    assert scopes.require_volume(Views(lagging), peer, 1) == "write"


def test_rotation_keeps_the_scope_for_both_certificates():
    cluster = Cluster()
    cluster.certify("team", 100, "a*")
    cluster.rotate("team", fingerprint(101), 60)
    for number in (100, 101):
        peer = admit(cluster.views, fingerprint(number), "client", "team")
        assert (peer.is_scoped, scopes.find_scope(cluster.views, peer)) == (True, (("a*", "write"),))


def test_only_a_scoped_certificate_gets_another_scope():
    cluster = Cluster()
    cluster.certify("whole", 100)
    cluster.certify("editor", 101, "a*", role="edit")
    for name in ("whole", "editor"):
        with pytest.raises(InvalidRequest):
            cluster.set_scope(name, "b*")


def test_gateway_is_told_the_role_for_each_device():
    cluster = Cluster()
    cluster.certify("team", 100, "a*", "shared:read")
    cluster.create("b1", kind="block")
    cluster.clone("b1", "a1")

    def find(**fields):
        return decide_admission(cluster.views, m.FetchAdmission(fingerprint(100), "team", **fields)).role

    assert (find(), find(knows_scopes=True)) == ("", "write")
    assert [find(knows_scopes=True, device=name) for name in ("a2", "shared", "b1", "")] == [
        "write",
        "read",
        "",
        "",
    ]
    assert not find(knows_scopes=True, device="a1", volume=2)


def test_review_names_overlaps_and_deleted_parents():
    cluster = Cluster()
    cluster.create("vision-old")
    cluster.clone("vision-old", "other")
    cluster.delete("vision-old")
    cluster.certify("vis", 100, "vis*", "imagenet:read")
    cluster.certify("vision", 101, "vision-*", "imagenet:read")
    assert scopes.review_scope(cluster.views, "vision") == m.ScopeReport(
        (("vision-*", "vis", "vis*"),), ("vision-old",)
    )


def test_review_names_unusable_clones_and_patterns_without_effect():
    cluster = Cluster()
    for source, clone in (("shared", "a1"), ("private", "a2"), ("a3", "b1")):
        cluster.create(source)
        cluster.clone(source, clone)
    cluster.certify("team", 100, "a*", "a3:read", "shared:read", "shared-copy")
    report = scopes.review_scope(cluster.views, "team")
    assert (report.unusable, report.shadowed) == (("a2",), ("a3",))


def test_foreign_audit_events_do_not_end_the_trail(monkeypatch):
    monkeypatch.setattr(audit_trail, "PAGE_BYTES_MAX", 1)
    cluster = Cluster()
    for volume in ("b1", "b2", "a1"):
        event = AuditRecord(1.0, 1, "volume-deleted", "admin", volume=volume)
        cluster.apply(
            audit_trail.with_events(cluster.views, Transaction(cluster.requests.next(), (), ()), [event])
        )
    page = audit_trail.find_page(cluster.views, m.FetchAuditTrail(), (("a*", "edit"), ("b2", "read")))
    assert [event.volume for event in page.events] == ["a1"]


def test_audit_trail_names_every_kind_of_key_but_not_for_a_scope():
    cluster = Cluster()
    for name in ("app", "AKIAIOSFODNN7EXAMPLE", "a+b@c"):
        cluster.create_key(name)
        assert audit_trail.known_access_key(cluster.views, ADMIN, name) == name
    assert not audit_trail.known_access_key(cluster.views, cluster.certify("team", 100, "a*"), "app")


# --- fetched secrets


def test_fetch_is_recorded_once_and_listed_while_its_secret_works():
    cluster = Cluster()
    views, peer = cluster.views, cluster.certify("gateway", 100)
    cluster.apply(credential_terms.set_gateway(views, m.SetGateway("gateway", True, cluster.requests.next())))
    for name in ("kept", "rotated", "overlapping", "revoked", "unfetched"):
        cluster.create_key(name)
        if name != "unfetched":
            cluster.apply(fetched_secrets.record_fetch(views, name, peer, cluster.requests.next()))
            assert fetched_secrets.record_fetch(views, name, peer, cluster.requests.next()) is None
    cluster.rotate("rotated", f"s3:{fingerprint(200)}", 0)
    cluster.rotate("overlapping", f"s3:{fingerprint(201)}", 60)
    cluster.revoke("revoked")
    assert fetched_secrets.list_keys(views, "gateway", ADMIN).names == ("kept", "overlapping")
    assert views.fetched_secret("revoked", "gateway") is None
    racing = fetched_secrets.record_fetch(views, "rotated", peer, cluster.requests.next())
    cluster.revoke("gateway")
    with pytest.raises(TransactionConflict):
        cluster.apply(racing)
    with pytest.raises(PermissionDenied):
        fetched_secrets.record_fetch(views, "rotated", peer, cluster.requests.next())


# --- limits


def test_volume_count_is_exact():
    cluster = Cluster()
    cluster.create("a1")
    cluster.create("b1")
    arguments = {"kind": "tree", "policy": "", "exist_ok": False, "created": 1.0}
    early = commands.create_volume(
        cluster.views, {1}, name="a9", request=cluster.requests.next(), **arguments
    )
    cluster.limit("a*", n_volumes=2)
    with pytest.raises(TransactionConflict):
        cluster.apply(early)
    cluster.clone("a1", "a2")
    for grow in (lambda: cluster.create("a3", kind="block"), lambda: cluster.clone("b1", "a3")):
        with pytest.raises(LimitExceeded) as caught:
            grow()
    assert type(from_wire(*to_wire(caught.value))) is LimitExceeded
    cluster.create("a1", exist_ok=True)
    cluster.create("b2")
    cluster.delete("a1")  # It remains stored for its clone.
    assert [count_volumes(cluster.views, pattern) for pattern in ("a*", "*", "a1", "a2")] == [1, 3, 0, 1]
    cluster.create("a3")


@pytest.mark.parametrize(
    ("was_reached", "reports", "is_reached"),
    [
        (False, [(60, 1), (39, 1)], False),
        (False, [(60, 1), (40, 1)], True),
        (False, [(100, 1)], True),
        (False, [(60, 1), (60, 2)], False),  # A volume that is moving appears twice.
        (True, [(60, 1)], True),  # The owner of the other volume has failed.
        (True, [(60, 1), (39, 1)], False),
    ],
)
def test_limit_changes_only_on_proof(was_reached, reports, is_reached):
    cluster = Cluster()
    cluster.create("a1")
    cluster.create("a2")
    cluster.limit("a*", 100)
    for usages in ([(100 * was_reached, 2)], reports):
        spaces = [m.SpaceReport(limits=(m.LimitUsage("a*", *usage),)) for usage in usages]
        if update := limits.update_limits(cluster.views, spaces, cluster.requests.next):
            cluster.apply(update)
    (view,) = list_limits(cluster.views, spaces)
    assert (view.is_reached, view.is_complete) == (is_reached, len(reports) == 2)
    cluster.limit("a*", 100, 5)
    assert cluster.views.limit("a*").is_reached == is_reached
    cluster.limit("a*", 101)
    assert not cluster.views.limit("a*").is_reached


def test_headroom_follows_the_room_but_grows_only_on_proof():
    cluster = Cluster()
    cluster.create("a1")
    cluster.create("a2")
    cluster.limit("a*", 10_000 * MiB)
    assert cluster.views.limit("a*").headroom == 0
    steps = (0, 2, None), (7_000, 1, 1_024 * MiB), (0, 1, 1_024 * MiB), (9_700, 2, 128 * MiB), (9_800, 2, 0)
    for mebibytes, n_measured, headroom in steps:
        spaces = [m.SpaceReport(limits=(m.LimitUsage("a*", mebibytes * MiB, n_measured),))]
        if update := limits.update_limits(cluster.views, spaces, cluster.requests.next):
            cluster.apply(update)
        assert cluster.views.limit("a*").headroom == headroom
