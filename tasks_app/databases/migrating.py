"""Adapts `migrate`: one process at a time, a record that commits with its migration, and no needless rendering.

On SQLite, Django records a migration after its transaction if it has deferred statements, such as the indexes of a new
table. A process that dies in between leaves changes on which the next `migrate` fails. `record_atomically` prevents
that.

After each operation, Django rebuilds (*renders*) the changed model and those related to it. Nearly all of Orbit's
models are related, so that takes far longer than creating the tables. After `limit_rendering`, an operation on a single
table renders only its model, and all models are brought up to date before any other operation.
"""

import copy
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, Final

from django.db import migrations
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.migrations import Migration
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState

WAIT_SECONDS_MAX: Final = 1_800.0
HOLD_SECONDS_MAX: Final = 86_400  # how long MySQL lets the connection that has the lock stay idle
TABLE: Final = "orbit_migration_lock"

# The models of libraries have few relations, so Django's way is cheaper for them.
OWN_APPS: Final = ("tasks_app", "workers_app", "lifecycle_app", "orbit_project")
# The operations on a single table, each with the attribute that names its model. They are matched by exact type,
# because a subclass might use other models too. Orbit's own operations declare a `model_attribute` instead,
# which may name several models.
_MODEL_ATTRIBUTES: Final[dict[type[Operation], str]] = {
    migrations.CreateModel: "name_lower",
    migrations.AlterModelOptions: "name_lower",
    migrations.AddField: "model_name_lower",
    migrations.AddIndex: "model_name_lower",
    migrations.RemoveIndex: "model_name_lower",
    migrations.AddConstraint: "model_name_lower",
    migrations.RemoveConstraint: "model_name_lower",
}


class MigrationLockTimeout(Exception):
    """Another process has been migrating for longer than `WAIT_SECONDS_MAX`."""


def lock_tries(waiting: Callable[[], None]) -> Iterator[None]:
    """Yields once for each try to get the lock, and raises MigrationLockTimeout when the time is up.

    Calls `waiting` after the first failed try. It does not sleep, so each try must wait for a moment.
    """
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    yield
    waiting()
    while time.monotonic() <= deadline:
        yield
    raise MigrationLockTimeout


def record_atomically(plan: Sequence[tuple[Migration, bool]]) -> None:
    for migration, is_backwards in plan:
        if not is_backwards:
            migration.operations = [*migration.operations, _RunDeferredSql()]


class _RunDeferredSql(Operation):
    """Runs the deferred statements early. With none left, Django records the migration inside its transaction."""

    def state_forwards(self, app_label: str, state: ProjectState) -> None:
        """Changes no model."""

    def database_forwards(
        self, app_label: str, schema_editor: BaseDatabaseSchemaEditor, from_state: ProjectState, to_state: ProjectState
    ) -> None:
        while schema_editor.deferred_sql:
            schema_editor.execute(schema_editor.deferred_sql.pop(0), None)


def limit_rendering(plan: Sequence[tuple[migrations.Migration, bool]]) -> None:
    for migration, is_backwards in plan:
        if migration.app_label in OWN_APPS and not is_backwards:
            migration.operations = list(_with_limited_rendering(migration.operations))


def _with_limited_rendering(operations: Sequence[Operation]) -> Iterator[Operation]:
    for operation in operations:
        # Other models' foreign keys refer to the primary key, so adding one does not concern a single table.
        adds_primary_key = isinstance(operation, migrations.AddField) and operation.field.primary_key
        if _model_attribute(operation) and not adds_primary_key:
            limited: Any = copy.copy(operation)  # It keeps its class, which `--fake-initial` inspects.
            limited.state_forwards = partial(_change_own_models, operation)
            yield limited
        else:
            yield _RenderAllModels()
            yield operation


def _model_attribute(operation: Operation) -> str:
    declared: str = getattr(operation, "model_attribute", "")
    return _MODEL_ATTRIBUTES.get(type(operation), declared)


def _change_own_models(operation: Operation, app_label: str, state: ProjectState) -> None:
    named = getattr(operation, _model_attribute(operation))
    model_names = [named] if isinstance(named, str) else list(named)
    apps = state.apps
    # Django renders the related models again only if `state.apps` is cached, so the cache is removed meanwhile.
    del state.apps
    operation.state_forwards(app_label, state)
    state.apps = apps
    for model_name in model_names:
        apps.unregister_model(app_label, model_name)
    apps.render_multiple([state.models[app_label, model_name] for model_name in model_names])
    state.is_delayed = True  # This is how Django records that relations may point to outdated classes.


class _RenderAllModels(Operation):
    def state_forwards(self, app_label: str, state: ProjectState) -> None:
        state.clear_delayed_apps_cache()
        state.is_delayed = False
        state.apps  # noqa: B018 (renders them once for both states of the next operation)

    def database_forwards(
        self, app_label: str, schema_editor: BaseDatabaseSchemaEditor, from_state: ProjectState, to_state: ProjectState
    ) -> None:
        """Changes no table."""
