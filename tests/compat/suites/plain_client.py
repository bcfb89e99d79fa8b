"""A pytest plugin that makes the tests of redis-py use the plain client. They choose the cluster client if INFO reports `cluster_enabled`."""

import pytest


@pytest.hookimpl(trylast=True)
def pytest_sessionstart(session: pytest.Session) -> None:
    session.config.REDIS_INFO["cluster_enabled"] = False
