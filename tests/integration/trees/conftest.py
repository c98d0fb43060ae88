from tests.support.trees.fixtures import *  # noqa: F403
