"""The health check for volumes whose storage policy is the default of a smaller cluster."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from blockstore.codec.files.control_record import POLICY_DEFAULT, POLICY_UNKNOWN
from blockstore.control.health.checks.shared_machines import VOLUME_COMMANDS
from blockstore.control.health.findings import Concern, Finding, HealthCode
from blockstore.control.health.safety import NodeReport
from blockstore.control.health.space_usage import count_reported_live_bytes
from blockstore.control.state.default_policies import find_below_default, list_safer_policies, plan_raises
from blockstore.control.state.views import Views
from blockstore.errors import kind_words

POLICY_BELOW_DEFAULT = HealthCode("policy-below-default", "volume", Concern.REDUNDANCY)

_DUE = "The cluster is about to raise the policy."
_BLOCKED = "The cluster raises the policy once all nodes are running and certainly have enough space."
_UNKNOWN = "The cluster keeps the policy, because it does not know whether you chose it."


def check_default_policies(views: Views, reports: Iterable[NodeReport]) -> Iterator[Finding]:
    """Suggest `set-policy` for each such volume, and warn if a raise is blocked. `reports` are of live nodes.

    A policy of unknown origin may be deliberate, so it does not make an upgraded cluster unhealthy.
    """
    volumes = find_below_default(views, POLICY_DEFAULT) + find_below_default(views, POLICY_UNKNOWN)
    if not volumes:
        return
    reports = list(reports)
    avoided = {disk for report in reports for disk in (*report.full, *report.suspect)}
    due = {step.old for step in plan_raises(views, count_reported_live_bytes(reports), avoided)}
    default = list_safer_policies(views, volumes[0].policy)[0]
    for volume in volumes:
        is_default = volume.policy_origin == POLICY_DEFAULT
        recovery = _UNKNOWN if not is_default else _DUE if volume.policy in due else _BLOCKED
        command = f"blockstore {VOLUME_COMMANDS.get(volume.kind, volume.kind)} set-policy {volume.name}"
        yield POLICY_BELOW_DEFAULT.finding(
            volume.name,
            severity="warning" if recovery == _BLOCKED else "info",
            what=f"{kind_words(volume.kind).capitalize()} {volume.name!r} has the storage policy "
            f"{volume.policy}, but new volumes get {default}.",
            impact="The volume survives fewer failures than the cluster allows.",
            recovery=recovery,
            action=f"To raise it now, run `{command} '{default}'`. To keep it, run `{command} "
            f"'{volume.policy}'`.",
        )
