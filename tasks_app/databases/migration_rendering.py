"""Keeps `migrate` from rebuilding model classes that an operation does not use.

After each operation, Django rebuilds (*renders*) the changed model and those related to it. Nearly all of Orbit's
models are related, so that takes far longer than creating the tables.
"""

import copy
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any, Final

from django.db import migrations
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState

# The models of libraries have few relations, so Django's way is cheaper for them.
_OWN_APPS: Final = ("tasks_app", "workers_app", "lifecycle_app", "orbit_project")
# The operations on a single table, each with the attribute that names its model. They are matched by exact type,
# because a subclass might use other models too.
_MODEL_ATTRIBUTES: Final[dict[type[Operation], str]] = {
    migrations.CreateModel: "name_lower",
    migrations.AlterModelOptions: "name_lower",
    migrations.AddField: "model_name_lower",
    migrations.AddIndex: "model_name_lower",
    migrations.RemoveIndex: "model_name_lower",
    migrations.AddConstraint: "model_name_lower",
    migrations.RemoveConstraint: "model_name_lower",
}


def limit_rendering(plan: Sequence[tuple[migrations.Migration, bool]]) -> None:
    for migration, is_backwards in plan:
        if migration.app_label in _OWN_APPS and not is_backwards:
            migration.operations = list(_with_limited_rendering(migration.operations))


def _with_limited_rendering(operations: Sequence[Operation]) -> Iterator[Operation]:
    for operation in operations:
        # Other models' foreign keys refer to the primary key, so adding one does not concern a single table.
        adds_primary_key = isinstance(operation, migrations.AddField) and operation.field.primary_key
        if _model_attribute(operation) and not adds_primary_key:
            limited: Any = copy.copy(operation)  # It keeps its class, which `--fake-initial` inspects.
            limited.state_forwards = partial(_change_one_model, operation)
            yield limited
        else:
            yield _RenderAllModels()
            yield operation


def _model_attribute(operation: Operation) -> str:
    declared: str = getattr(operation, "model_attribute", "")
    return _MODEL_ATTRIBUTES.get(type(operation), declared)


def _change_one_model(operation: Operation, app_label: str, state: ProjectState) -> None:
    model_name = getattr(operation, _model_attribute(operation))
    apps = state.apps
    # Django renders the related models again only if `state.apps` is cached, so the cache is removed meanwhile.
    del state.apps
    operation.state_forwards(app_label, state)
    state.apps = apps
    apps.unregister_model(app_label, model_name)
    apps.render_multiple([state.models[app_label, model_name]])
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
