"""The short form of `tests.system.faults.operations`."""

import pytest

from tests.support.fixtures import migrated_database
from tests.system.faults.operations import Site

INTENTS = 200
FAULTS = "killed|storage|closed|reset|cut"  # those that are over in a few seconds


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(900)
@pytest.mark.postgresql_only("several nodes need a database server, and one engine is enough")
def test_no_operation_is_submitted_twice_revived_or_acknowledged_early_whatever_the_upstream_does() -> None:
    with migrated_database("operations") as url:
        result = Site(url, intents=INTENTS, seed=1).run(seconds=300, only=FAULTS)
    print(*result.lines, sep="\n")  # shown when it fails
    assert result.has_passed, result.summary()
