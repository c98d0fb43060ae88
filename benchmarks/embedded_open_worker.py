"""The measured process of `embedded_open.py`. It uses only the public API, so that any release can run it.

Each line of input names a mode of opening. The response is the wall time and the CPU time of one visit.
"""

import sys
import time

import blockstore

VALUE = bytes(4096)
PREALLOCATION_SECONDS = 1.0
"""The time that a new store gets to create its spare and reserved slots."""


def main(directory: str) -> None:
    with blockstore.open(directory) as store:
        store.create_bucket("bucket").put("name", VALUE)
        time.sleep(PREALLOCATION_SECONDS)
    for line in sys.stdin:
        began, cpu_began = time.perf_counter(), time.process_time()
        with blockstore.open(directory, read_only=line.strip() == "read-only") as store:
            assert store.bucket("bucket").get("name") == VALUE
        print(time.perf_counter() - began, time.process_time() - cpu_began, flush=True)


if __name__ == "__main__":
    main(sys.argv[1])
