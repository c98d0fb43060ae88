"""The three-way comparison of a pair's settings (docs/design/sites.md). This module is pure.

The base lists the digests of the values that both sites had, or that a copier is about to write. A mirror's
setting is replaced only while it has such a value. Any other value was made at the mirror, and stays.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass

from msgspec.structs import replace

from blockstore.codec.messages import (
    ACCESS_SETTINGS,
    EXPIRY_SETTING,
    RESTRICTING_SETTINGS,
    SETTING_NAMES,
    MirroredSetting,
    RoleState,
    SettingsBase,
)
from blockstore.codec.mirrored_settings import MIRRORED_SETTINGS, SCHEDULE_SETTING, digest_setting
from blockstore.errors import BlockStoreError
from blockstore.expiry.rules import Expiry, decode_rules


@dataclass(frozen=True, slots=True)
class SideSettings:
    """One side's settings, including those that are not set, and its stored base."""

    values: Mapping[str, MirroredSetting]
    base: SettingsBase
    revision: int


@dataclass(frozen=True, slots=True)
class SettingsStep:
    """The next change at the mirror.

    Attributes:
        base: The base to store.
        setting: The value to store with it, or None if the comparison is complete.
        intent: The base to store first, if the value cannot be written atomically with `base`.
    """

    base: SettingsBase
    setting: MirroredSetting | None = None
    intent: SettingsBase | None = None


def find_differing(local: SideSettings, source: SideSettings) -> tuple[str, ...]:
    """Return the names of the settings that differ between the sides."""
    return tuple(name for name in MIRRORED_SETTINGS if local.values[name] != source.values[name])


def note_equal(local: SideSettings, peer: SideSettings, lineage: int) -> SettingsBase:
    """Return the local base with the values that both sides have now."""
    base = local.base if local.base.lineage == lineage else SettingsBase(lineage)
    for name, setting in local.values.items():
        if setting == peer.values[name] and _find_digests(base, name) != {digest_setting(setting)}:
            base = _with_values(base, setting)
    return base


def is_first_schedule(local: SideSettings, source: SideSettings) -> bool:
    """Return True if the source has a schedule, and the mirror has none and never shared one with it."""
    was_shared = any(name == SCHEDULE_SETTING for name, _ in (*local.base.digests, *source.base.digests))
    ours, theirs = local.values[SCHEDULE_SETTING], source.values[SCHEDULE_SETTING]
    return ours.value is None and theirs.value is not None and not was_shared


def next_step(
    local: SideSettings, source: SideSettings, role: RoleState, skipped: set[str], *, resets: bool
) -> SettingsStep:
    """Return the mirror's next change. With `resets`, its own values are replaced too."""
    base = note_equal(local, source, role.lineage)
    differing = find_differing(local, source)
    if base.generation != role.generation:
        base = _begin_generation(base, local, source, role)
    for name in sorted(differing, key=lambda name: _rank(source.values[name])):
        ours, theirs = local.values[name], source.values[name]
        if name not in skipped and (resets or _may_replace(base, ours)):
            unconfirmed = replace(ours, is_disabled=True), replace(theirs, is_disabled=True)
            return SettingsStep(
                _with_values(base, theirs), theirs, _with_values(base, ours, theirs, *unconfirmed)
            )
        if (
            name == EXPIRY_SETTING
            and base.source_rules != digest_setting(theirs)
            and _deletes_more(ours, theirs)
        ):
            return SettingsStep(base, replace(ours, is_disabled=True))  # The source may have removed a rule.
    source_rules = digest_setting(source.values[EXPIRY_SETTING])
    return SettingsStep(replace(base, differing=differing, source_rules=source_rules))


def _rank(setting: MirroredSetting) -> int:
    """Order the changes so that public access never meets a restriction that the source does not have."""
    if setting.name in ACCESS_SETTINGS and setting.value is not None and not setting.is_disabled:
        return 2
    return 1 if setting.name in RESTRICTING_SETTINGS else 0


def _begin_generation(
    base: SettingsBase, local: SideSettings, source: SideSettings, role: RoleState
) -> SettingsBase:
    """Add the values that the source copied while it was the mirror, and equivalent manual copies."""
    for name in find_differing(local, source):
        ours = local.values[name]
        was_copied = source.base.lineage == role.lineage and _may_replace(source.base, ours)
        if not _may_replace(base, ours) and (was_copied or _is_equivalent(ours, source.values[name])):
            base = _with_values(base, ours)
    return replace(base, generation=role.generation, source_rules=None)


def _may_replace(base: SettingsBase, setting: MirroredSetting) -> bool:
    return digest_setting(setting) in _find_digests(base, setting.name)


def _find_digests(base: SettingsBase, name: str) -> set[bytes]:
    return {digest for entry, digest in base.digests if entry == name} or {b""}


def _with_values(base: SettingsBase, *values: MirroredSetting) -> SettingsBase:
    """Return the base with exactly these values of one setting."""
    name = values[0].name
    others = {entry for entry in base.digests if entry[0] != name}
    return replace(base, digests=tuple(sorted(others | {(name, digest_setting(value)) for value in values})))


def _is_equivalent(ours: MirroredSetting, theirs: MirroredSetting) -> bool:
    """Return True if two values differ only in their layout, or in the IDs and order of expiry rules."""
    if ours.value is None or theirs.value is None or ours.is_disabled != theirs.is_disabled:
        return False
    try:
        if ours.name == EXPIRY_SETTING:
            left, right = _list_rules(ours), _list_rules(theirs)
            return all(rule in left and rule in right for rule in (*left, *right))
        return ours.name in SETTING_NAMES and bool(json.loads(ours.value) == json.loads(theirs.value))
    except BlockStoreError, ValueError:
        return False


def _deletes_more(ours: MirroredSetting, theirs: MirroredSetting) -> bool:
    """Return True unless every expiry rule that is in effect here is also in effect at the source."""
    if ours.value is None or ours.is_disabled:
        return False
    try:
        in_effect = [] if theirs.is_disabled else _list_rules(theirs)
        return any(rule.enabled and rule not in in_effect for rule in _list_rules(ours))
    except BlockStoreError:
        return True


def _list_rules(setting: MirroredSetting) -> list[Expiry]:
    return [replace(stored.rule, id="") for stored in decode_rules(setting.value)]
