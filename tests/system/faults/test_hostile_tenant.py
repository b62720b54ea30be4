"""The short form of `tests.system.faults.hostile_tenant`: what must hold on a machine of any speed."""

import pytest

from tests.support.fixtures import migrated_database
from tests.system.faults.hostile_tenant import Course, run


@pytest.mark.slow
@pytest.mark.serial
@pytest.mark.processes
@pytest.mark.timeout(600)
@pytest.mark.postgresql_only("several nodes need a database server, and one engine is enough")
def test_nothing_of_the_quiet_is_lost_or_doubled_alongside_a_hostile_tenant_and_a_frozen_node() -> None:
    """How late and how slow depends on the machine: the command judges it."""
    course = Course(alone_seconds=2, attack_seconds=35, frozen_seconds=25, tenants=3, due_at_once=5_000, force=0.2)
    with migrated_database("hostile") as url:
        findings = run(url, course)
    print(*findings.lines, *findings.late, sep="\n")  # shown when it fails
    assert findings.broken == []
