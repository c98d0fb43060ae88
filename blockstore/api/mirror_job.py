"""The entry point of a peer's copier. Running nodes of every release start it by this name."""

import sys

from blockstore.mirroring.job import main

if __name__ == "__main__":
    sys.exit(main())
