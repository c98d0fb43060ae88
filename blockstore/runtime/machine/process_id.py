"""The ID that marks per-process state with its owner.

It must never be cached: a fork in C, such as uWSGI's, runs no Python hook that could refresh it.
"""

import os
from typing import Final

process_id: Final = os.getpid
