from tests.support.mounts.fixtures import *  # noqa: F403
