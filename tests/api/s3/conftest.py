from tests.support.s3.fixtures import *  # noqa: F403
