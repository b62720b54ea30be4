"""Bulk operations that 1.10.0 has left unfinished finish after the upgrade."""

import json

import pytest
from django.db import connection
from django.db.migrations.loader import MigrationLoader

from tasks_app.domain.operators import bulk
from tasks_app.ids import new_id
from tasks_app.models import BulkOperation
from tests.support.admin.bulk import run_operations
from tests.tasks_app import factories as f

NAME = "0060_bulk_parts"


@pytest.mark.each_engine
def test_operations_in_several_parts_finish(world, administrator):
    selections = {
        "REPLAY": [world.failed(), world.failed()],
        "RUN_NOW": [world.ready(delay_ms=3_600_000) for _ in range(2)],
        "CANCEL": [world.ready(), world.ready()],
    }
    loader = MigrationLoader(None)
    migration, state = loader.get_migration("tasks_app", NAME), loader.project_state(("tasks_app", NAME), at_end=False)
    with connection.schema_editor() as editor:
        migration.unapply(state, editor)
    try:
        for verb, tasks in selections.items():
            first_key, column = (f"{verb}:0000", "step_at") if verb == "RUN_NOW" else (verb, "run_at")
            running = {column: f.now(), "run_by": administrator.user.username}
            for task, key, columns in zip(tasks, [first_key, f"{verb}:0001"], [running, {}], strict=True):
                selection = json.dumps([[task.task_id, task.namespace_id, task.revision]])
                columns |= {"selection": selection, "results": "{}", "selected": 1, "created_at": 1, "updated_at": 1}
                parts = state.apps.get_model("tasks_app", "BulkOperation").objects
                parts.create(bulk_id=new_id(f.now()), form_key=key, verb=verb, actor="ana", reason="r", **columns)
    finally:
        with connection.schema_editor() as editor:
            migration.apply(state, editor)

    run_operations()

    assert [bulk.progress_of(verb).done for verb in selections] == [2, 2, 2]
    assert BulkOperation.objects.filter(part=0).count() == 3
