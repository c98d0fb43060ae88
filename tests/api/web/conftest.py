from tests.support.web.fixtures import *  # noqa: F403
