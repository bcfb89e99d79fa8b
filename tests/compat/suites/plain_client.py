"""A pytest plugin that makes redis-py's test suite use the standalone client.

Without it, the suite would use the cluster client, because Annulus reports `cluster_enabled` in INFO.
"""

import pytest


@pytest.hookimpl(trylast=True)
def pytest_sessionstart(session: pytest.Session) -> None:
    session.config.REDIS_INFO["cluster_enabled"] = False
