from tests.support.store.fixtures import *  # noqa: F403
