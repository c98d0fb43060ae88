"""The entry point of the daily expiry job. Running nodes of every release start it by this name."""

import sys

from blockstore.expiry.job import main

if __name__ == "__main__":
    sys.exit(main())
