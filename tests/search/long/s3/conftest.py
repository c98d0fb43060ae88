from tests.system.s3.conftest import *  # noqa: F403
