from tests.support.processes.fixtures import *  # noqa: F403
