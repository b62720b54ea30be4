"""Indexes steps by the attempt that last changed them, without blocking the table."""

from django.db import migrations, models

from tasks_app.migrations._online_indexes import AddIndexOnline


class Migration(migrations.Migration):
    atomic = False

    dependencies = [("tasks_app", "0074_step_totals")]

    operations = [AddIndexOnline("step", models.Index(fields=["task", "attempt"], name="step_of_attempt"))]
