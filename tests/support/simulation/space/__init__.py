"""Seeds that overwrite small, well-filled disks among faults (invariant 22)."""
