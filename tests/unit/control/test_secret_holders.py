"""Which secrets the holder of a certificate may know, directly or through the certificates that it issued."""

from __future__ import annotations

from itertools import count

import pytest

from blockstore.codec import messages as m
from blockstore.control.admission import admit
from blockstore.control.transactions import credential_rotation, credentials, fetched_secrets
from blockstore.errors import PermissionDenied, TransactionConflict
from tests.unit.control.cluster_state import ControlStateHarness, fingerprint

LATER = 1_000.0


class Cluster(ControlStateHarness):
    def __init__(self):
        super().__init__(1)
        self.fingerprints = map(fingerprint, count(100))
        self.operator, self.leaver = self.issue("operator", None), self.issue("leaver", None)

    def connect(self, name):
        return admit(self.views, self.views.credential(name).fingerprint, "client", name)

    def plan_issue(self, name, caller):
        return credentials.create_credential(
            self.views, name=name, role="admin", fingerprint=next(self.fingerprints),
            request=self.requests.next(), caller=caller,
        )  # fmt: skip

    def issue(self, name, caller):
        self.apply(self.plan_issue(name, caller))
        return self.connect(name)

    def create_key(self, name, caller):
        message = m.CreateAccessKey(name, "read", (), next(self.fingerprints), self.requests.next())
        self.apply(credentials.create_access_key(self.views, message, bytes(32), caller=caller))

    def fetch(self, name, caller):
        self.apply(fetched_secrets.record_fetch(self.views, name, caller, self.requests.next()))

    def rotate(self, name, caller, overlap=0):
        old = self.views.credential(name).fingerprint
        new = "s3:" * old.startswith("s3:") + next(self.fingerprints)
        message = m.RotateCredential(name, old, new, overlap, self.requests.next())
        self.apply(credential_rotation.rotate_credential(self.views, message, caller, 0.0))

    def rotate_itself(self, caller):
        self.rotate(caller.name, caller)
        self.end_overlaps()
        return self.connect(caller.name)

    def end_overlaps(self):
        self.apply(credential_rotation.end_overlaps(self.views, LATER, self.requests.next()))

    def revoke(self, name):
        self.apply(credentials.revoke_credential(self.views, name=name, request=self.requests.next()))

    def list_exposed(self, caller=None):
        listed = fetched_secrets.list_keys(self.views, "leaver", caller or self.operator)
        return {*listed.names, *listed.certificates}


@pytest.mark.parametrize("end", ["revoke", "rotate"])
def test_chain_is_listed_after_its_middle_has_ended(end):
    cluster = Cluster()
    spare = cluster.issue("spare", cluster.leaver)
    hidden = cluster.issue("hidden", spare)
    for name, caller in {"created": hidden, "fetched": cluster.operator, "other": cluster.operator}.items():
        cluster.create_key(name, caller)
    cluster.fetch("fetched", hidden)
    if end == "revoke":
        cluster.revoke("spare")
    else:
        cluster.rotate("spare", cluster.operator)
    assert cluster.list_exposed() == {"hidden", "created", "fetched"}


def test_certificate_that_another_has_rotated_passes_nothing_on():
    cluster = Cluster()
    cluster.issue("spare", cluster.leaver)
    cluster.rotate("spare", cluster.operator)
    cluster.create_key("app", cluster.connect("spare"))
    assert not cluster.list_exposed()


def test_own_rotation_clears_a_certificate_only_for_its_new_holder():
    cluster = Cluster()
    spare = cluster.issue("spare", cluster.leaver)
    cluster.create_key("earlier", spare)
    spare = cluster.rotate_itself(spare)
    cluster.create_key("later", cluster.issue("third", spare))
    assert cluster.list_exposed() == {"spare", "earlier", "third", "later"}
    assert cluster.list_exposed(spare) == {"earlier"}


def test_own_rotation_does_not_clear_secrets_that_still_work():
    cluster = Cluster()
    old = cluster.issue("spare", cluster.leaver)
    for name in ("fetched", "overlapping"):
        cluster.create_key(name, cluster.leaver)
    cluster.rotate("spare", old, 60)
    new = cluster.connect("spare")
    cluster.create_key("by-old", old)
    cluster.fetch("fetched", new)
    cluster.rotate("overlapping", new, 60)
    assert cluster.list_exposed(new) == {"spare", "by-old", "fetched", "overlapping"}
    cluster.end_overlaps()
    assert cluster.list_exposed(new) == {"by-old", "fetched"}


def test_nothing_is_issued_after_the_revocation():
    cluster = Cluster()
    racing = cluster.plan_issue("spare", cluster.leaver)
    cluster.revoke("leaver")
    with pytest.raises(TransactionConflict):
        cluster.apply(racing)
    with pytest.raises(PermissionDenied):
        cluster.plan_issue("spare", cluster.leaver)


def test_long_chain_omits_revoked_holders_first(monkeypatch):
    monkeypatch.setattr(fetched_secrets, "HOLDERS_MAX", 2)
    cluster = Cluster()
    holder = cluster.issue("a0", cluster.leaver)
    for number in range(1, 6):
        previous, holder = holder, cluster.issue(f"a{number}", holder)
        cluster.revoke(previous.name)
    assert cluster.list_exposed() == {"a5"}
    assert len(list(cluster.state.prefixed("fetched/a5/"))) == 3
