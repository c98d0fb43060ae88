"""incremental_copy.py URI SINCE IMAGE: bring IMAGE, a copy of snapshot SINCE, up to the export at URI.

It prints how many bytes it copied."""

import sys

import nbd

PIECE = 4 << 20

uri, since, path = sys.argv[1:]
context = f"qemu:dirty-bitmap:{since}"
handle = nbd.NBD()
handle.add_meta_context(context)
handle.connect_uri(uri)
assert handle.can_meta_context(context)
size, offset, n_copied, entries = handle.get_size(), 0, 0, []
with open(path, "r+b") as image:
    image.truncate(size)
    while offset < size:
        entries.clear()
        handle.block_status(
            min(size - offset, 1 << 30), offset, lambda _c, _o, some, _e: entries.extend(some)
        )
        for length, flags in zip(entries[::2], entries[1::2], strict=True):
            end = min(size, offset + length)
            for at in range(offset, end, PIECE) if flags & 1 else ():
                image.seek(at)
                n_copied += image.write(handle.pread(min(PIECE, end - at), at))
            offset = end
print(n_copied)
