"""every_command.py URI: use each command of libnbd on an empty device of 4 MiB, and check what it reads."""

import random
import sys

import nbd

first, second = nbd.NBD(), nbd.NBD()
second.set_request_structured_replies(False)
for handle in first, second:
    handle.connect_uri(sys.argv[1])
image, chance = bytearray(first.get_size()), random.Random(1)
for offset, length, flags in (0, 3 << 20, 0), (4095, 2, nbd.CMD_FLAG_FUA), (len(image) - 777, 777, 0):
    image[offset : offset + length] = data = chance.randbytes(length)
    first.pwrite(data, offset, flags)
for clear, offset, length in (first.zero, 10_001, 70_000), (second.trim, 1 << 20, 1 << 20):
    image[offset : offset + length] = bytes(length)
    clear(length, offset)
second.flush()
for handle in first, second:
    assert handle.pread(len(image), 0) == image
    assert handle.pread(3, 4094) == image[4094:4097]
    handle.set_strict_mode(0)
    assert handle.pread(0, 0) == b""
    handle.shutdown()
