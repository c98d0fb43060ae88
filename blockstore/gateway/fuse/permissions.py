"""Which permission checks a mount leaves to the kernel. They are fixed when its connection starts."""

from __future__ import annotations

from typing import NamedTuple

from blockstore.gateway.fuse import protocol as p


class MountPermissions(NamedTuple):
    """The settings that decide how permissions are checked.

    Attributes:
        allow_other: The tree was mounted with `allow_other` and `default_permissions`.
        tree_enforces_acls: The tree's setting when it was mounted.
    """

    allow_other: bool = False
    tree_enforces_acls: bool = False

    @property
    def enforces_acls(self) -> bool:
        """Whether the kernel checks ACLs. It then also checks modes, which a private mount must not do."""
        return self.allow_other and self.tree_enforces_acls

    @property
    def init_flags(self) -> int:
        """The flags for INIT. A default ACL overrides the umask only in a tree that enforces ACLs."""
        return p.DONT_MASK * self.tree_enforces_acls | (p.POSIX_ACL | p.SETXATTR_EXT) * self.enforces_acls

    @property
    def extended_init_flags(self) -> int:
        """The extended flags. Without `default_permissions`, `ALLOW_IDMAP` would fail the connection."""
        return p.ALLOW_IDMAP * self.allow_other

    def may_change_acl(self, caller: int, owner: int) -> bool:
        """Return True if the caller may change the ACLs, and thereby the mode, of a file of this owner.

        Before Linux 6.2, the kernel checks this only if it enforces ACLs. One that hides the caller is newer.
        """
        return not self.allow_other or self.enforces_acls or caller in (0, owner, p.UNKNOWN_ID)
