"""The placeholders that relays before 2.0 have submitted for canceled calls stay canceled."""

from importlib import import_module
from pathlib import Path
from unittest.mock import Mock

import pytest
from django.db import connection

from tasks_app import migrations
from tasks_app.contract.limits import EndingKind
from tasks_app.domain.core.ledger import watches
from tasks_app.models import TaskTag
from tasks_app.states import TaskState
from tests.tasks_app import factories as f
from tests.tasks_app.domain.sequences.test_sequences import assert_sound

pytestmark = [pytest.mark.database, pytest.mark.each_engine]
PLACEHOLDER = {"delay_ms": 86_400_000, "expires_in_ms": 86_400_001}


def test_a_new_task_with_the_same_times_is_scheduled(tenant):
    assert f.state(f.submit(tenant, **PLACEHOLDER)) is TaskState.SCHEDULED


def test_the_call_is_a_duplicate_of_its_stored_placeholder(tenant):
    task = f.submit(tenant, key="k", **PLACEHOLDER)
    f.cancel(tenant, task)

    assert f.submit(tenant, key="k") == task


def test_the_migration_ends_the_stored_ones(tenant):
    waiting, canceled, delayed = (f.submit(tenant, delay_ms=PLACEHOLDER["delay_ms"], tags=("t",)) for _ in range(3))
    f.cancel(tenant, canceled)
    f.execute("UPDATE orbit_task SET deadline_at = available_at + 1000 WHERE task_id <> %s", [f.id_of(delayed)])
    handlers = [row.handler for row in f.rows_of("orbit_handler")]
    watches.watch(tenant.principal, EndingKind.FAILURE, handlers)
    (path,) = Path(migrations.__file__).parent.glob("*_end_placeholders.py")

    for _ in range(2):
        import_module(f"{migrations.__name__}.{path.stem}").end_placeholders(None, Mock(connection=connection))

    assert [f.state(task) for task in (waiting, canceled, delayed)] == ["CANCELED", "CANCELED", "SCHEDULED"]
    assert [f.row(task).deadline_at for task in (waiting, canceled)] == [None, None]
    failures = watches.watch(tenant.principal, EndingKind.FAILURE, handlers)
    assert [failure.task_id for failure in failures] == [f.id_of(waiting)]
    assert TaskTag.objects.get(task_id=f.id_of(waiting)).final_state == "CANCELED"
    assert_sound()
