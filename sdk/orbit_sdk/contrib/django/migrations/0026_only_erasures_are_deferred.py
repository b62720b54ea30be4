"""Refuses the change of a schedule in the form of releases before 2.0, which no relay would deliver."""

from django.apps.registry import Apps
from django.db import migrations, models
from django.db.backends.base.schema import BaseDatabaseSchemaEditor


def convert(apps: Apps, schema_editor: BaseDatabaseSchemaEditor) -> None:
    """Lets `migrate` be repeated if such a row has arrived since the previous migration."""
    commands = apps.get_model("orbit_outbox", "OutboxCommand").objects.using(schema_editor.connection.alias)
    commands.filter(state="DEFERRED", action="SCHEDULE").update(state="PENDING")


class Migration(migrations.Migration):
    dependencies = [("orbit_outbox", "0025_convert_late_old_rows")]

    operations = [
        migrations.RunPython(convert, migrations.RunPython.noop, hints={"model_name": "outboxcommand"}),
        migrations.AddConstraint(
            model_name="outboxcommand",
            constraint=models.CheckConstraint(
                name="orbit_command_state_of_action",
                condition=models.Q(state__in=["PENDING", "REFUSED"], action__in=["CANCEL", "SIGNAL", "SCHEDULE"])
                | models.Q(state="DEFERRED", action="ERASE"),
            ),
        ),
        migrations.RemoveConstraint(model_name="outboxcommand", name="orbit_command_state_fits_action"),
    ]
