"""What an erasure lists as out of reach."""

from blockstore.control.state.erasure_plan import plan_erasure
from blockstore.control.transactions import credentials
from tests.unit.control.cluster_state import ControlStateHarness, fingerprint


def test_site_that_only_pulls_is_listed():
    cluster = ControlStateHarness(1)
    cluster.create("photos", "replicated(1)")
    for number, role in enumerate(("mirror", "read"), 7):
        arguments = {"name": f"{role}-site", "role": role, "fingerprint": fingerprint(number)}
        cluster.apply(
            credentials.create_credential(cluster.views, request=cluster.requests.next(), **arguments)
        )
    plan = plan_erasure(cluster.views, "photos", lambda node: True)
    assert [(each.kind, each.name) for each in plan.external] == [("mirror", "mirror-site")]
