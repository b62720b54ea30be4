"""Keeps release 1.10.0 from starting under NODE, where its relay would send calls that were canceled in the outbox.

That release checks for no barrier. But it runs `migrate` at each start, which creates the content type of each of its
models, and no later release has the model `Failure`. So a constraint forbids that content type, and its name is the
message. SQLite cannot add a constraint to a table.
"""

from typing import Any

from django.db import migrations, models

REFUSAL = models.CheckConstraint(
    name="orbit_1_cannot_run_on_a_database_of_orbit_2",
    condition=~models.Q(app_label="tasks_app", model="failure"),
)


def refuse(apps: Any, schema_editor: Any) -> None:
    content_type, connection = apps.get_model("contenttypes", "ContentType"), schema_editor.connection
    if connection.vendor != "sqlite" and not _has_constraint(content_type, connection):
        content_type.objects.using(connection.alias).filter(app_label="tasks_app", model="failure").delete()
        schema_editor.add_constraint(content_type, REFUSAL)


def allow(apps: Any, schema_editor: Any) -> None:
    content_type = apps.get_model("contenttypes", "ContentType")
    if _has_constraint(content_type, schema_editor.connection):
        schema_editor.remove_constraint(content_type, REFUSAL)


def _has_constraint(model: Any, connection: Any) -> bool:
    with connection.cursor() as cursor:
        return REFUSAL.name in connection.introspection.get_constraints(cursor, model._meta.db_table)


class Migration(migrations.Migration):
    atomic = False  # PostgreSQL alters no table in the transaction that has deleted a row with foreign keys to it.

    dependencies = [
        ("admin", "0003_logentry_add_action_flag_choices"),
        ("orbit_project", "0005_rights_to_run_now"),
        ("tasks_app", "0064_endings"),
    ]

    operations = [migrations.RunPython(refuse, allow)]
