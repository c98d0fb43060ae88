from tests.support.fsspec.fixtures import *  # noqa: F403
