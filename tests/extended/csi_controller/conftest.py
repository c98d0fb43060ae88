from tests.support.csi_fixtures import *  # noqa: F403
