from tests.support.backup.fixtures import *  # noqa: F403
