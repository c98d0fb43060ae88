from tests.unit.client.conftest import *  # noqa: F403
