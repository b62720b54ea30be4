"""`migrate` renders fewer models than Django does, and makes the same schema changes."""

from unittest import mock

import pytest
from django.db import connection, migrations, models
from django.db.migrations.executor import MigrationExecutor
from django.db.migrations.state import ModelState, ProjectState

from orbit_project.management.commands.migrate import prepare_plan
from tasks_app.contract import barriers
from tasks_app.databases.migrating import limit_rendering

pytestmark = [pytest.mark.each_engine, pytest.mark.django_db(transaction=True)]


def apply(plan) -> tuple[list[str], int]:
    """Returns the plan's statements without running them, and the number of models rendered."""
    state, statements = ProjectState(), []
    with mock.patch.object(ModelState, "render", autospec=True, side_effect=ModelState.render) as render:
        for migration, _ in plan:
            with connection.schema_editor(collect_sql=True, atomic=migration.atomic) as editor:
                state = migration.apply(state, editor, collect_sql=True)
            statements += [sql for sql in editor.collected_sql if not sql.startswith("--")]
    return statements, render.call_count


@pytest.mark.slow
def test_orbits_migrations_run_the_same_statements_with_less_rendering():
    executor = MigrationExecutor(connection)
    targets = [leaf for leaf in executor.loader.graph.leaf_nodes() if leaf[0].endswith("_app")]
    plan = executor.migration_plan(targets, clean_start=True)
    expected, rendered_by_django = apply(plan)

    prepare_plan(plan, connection.alias)

    statements, rendered = apply(plan)
    assert [sql for sql in statements if barriers.APP not in sql] == expected  # A barrier also records itself.
    assert rendered <= rendered_by_django / 2  # Each data migration renders every model.


def test_an_operation_on_several_tables_sees_current_relations():
    migration = migrations.Migration("example", "tasks_app")
    migration.operations = [
        migrations.CreateModel("Shelf", [("id", models.IntegerField(primary_key=True))]),
        migrations.CreateModel("Book", [("shelf", models.ForeignKey("tasks_app.Shelf", models.CASCADE))]),
        migrations.AddField("Shelf", "width", models.IntegerField(null=True)),
        migrations.AlterField("Shelf", "id", models.BigIntegerField(primary_key=True)),
    ]
    editor = mock.Mock(connection=connection)
    limit_rendering([(migration, False)])

    migration.apply(ProjectState(), editor)

    _model, *old_and_new_key = editor.alter_field.call_args.args
    for key in old_and_new_key:
        [relation] = key.model._meta.related_objects
        assert relation.field.target_field is key
