from tests.unit.api.conftest import *  # noqa: F403
