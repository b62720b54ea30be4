"""The short form of `tests.system.faults.rolling_restarts`."""

import sys
from pathlib import Path

import pytest

from tests.support.fixtures import migrated_database
from tests.system.faults.rolling_restarts import STOPS, Deployment

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.processes]


@pytest.mark.timeout(900)
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_every_task_and_step_runs_exactly_once_through_rolling_restarts(tmp_path: Path) -> None:
    with migrated_database("restarts") as url, Deployment(tmp_path, url) as deployment:
        findings = deployment.run(restarts=len(STOPS), copies=1)

    assert findings == []
    assert deployment.running_at_stops["workflow"] > 0
