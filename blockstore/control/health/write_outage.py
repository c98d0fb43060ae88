"""The writes that would fail if some nodes stopped.

Data can stay readable on fewer failure domains than a new chunk needs: `ec(4,2)` is read from four nodes, but
written to at least five.
"""

from __future__ import annotations

from collections.abc import Collection

from blockstore.control.health.safety import DataSafety
from blockstore.control.health.summary import format_volume_names
from blockstore.control.state.class_guard import has_classes
from blockstore.control.state.views import Views
from blockstore.ids import NodeId
from blockstore.placement.class_needs import describe_domains, policy_parts, required_policies
from blockstore.placement.policy import Policy


class WriteRequirements:
    """The failure domains that are up for each storage policy in use, indexed to answer for every node."""

    def __init__(self, views: Views, safety: DataSafety) -> None:
        self._views = views
        self._policies = {text: Policy.parse(text) for text in views.policies_in_use()}
        self._volume_names: dict[str, str] = {}
        self._has_classes = has_classes(views)
        self._n_up: dict[tuple[str, str], int] = {}
        self._domains: dict[tuple[str, str, NodeId], list[set[NodeId]]] = {}
        """The nodes of each failure domain, keyed by disk class, type of domain and its lowest node."""
        for disk_class, domain in {
            (part.disk_class, part.domain) for part in required_policies(self._policies)
        }:
            members = safety.available_topology.of_class(disk_class).domains(domain).values()
            self._n_up[disk_class, domain] = len(members)
            for disks in members:
                nodes = {disk.node for disk in disks}
                self._domains.setdefault((disk_class, domain, min(nodes)), []).append(nodes)

    def describe_outage(self, stopping: Collection[NodeId]) -> str:
        """Return which writes would fail without these nodes, or "" if no write depends on them."""
        for text, whole in self._policies.items():
            for policy in policy_parts(whole):
                n_stopped = sum(
                    nodes.issubset(stopping)
                    for node in stopping
                    for nodes in self._domains.get((policy.disk_class, policy.domain, node), ())
                )
                n_left = self._n_up[policy.disk_class, policy.domain] - n_stopped
                n_required = max(
                    policy.min_write, 0 if policy.disk_class else policy.journal_policy().min_write
                )
                if n_stopped and n_left < n_required and (names := self._name_volumes(text)):
                    needed = describe_domains(policy, n_required, has_classes=self._has_classes)
                    return (
                        f"writes to {names} would fail, because {text} needs {needed} for writes and "
                        f"{n_left} would be up"
                    )
        return ""

    def _name_volumes(self, policy: str) -> str:
        if policy not in self._volume_names:
            volumes = [volume.volume for volume in self._views.volumes() if volume.policy == policy]
            self._volume_names[policy] = format_volume_names(self._views, volumes)
        return self._volume_names[policy]
