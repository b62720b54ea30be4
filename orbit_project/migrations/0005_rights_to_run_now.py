"""Lets operators and admins run delayed and retrying tasks now."""

from functools import partial
from importlib import import_module

from django.db import migrations

OPERATOR = [
    ("tasks_app", "task", "run_task_now", "Can run a delayed or retrying task now"),
    ("tasks_app", "task", "run_tasks_now", "Can run many delayed or retrying tasks now"),
]
first = import_module("orbit_project.migrations.0001_operator_groups")
grant = partial(first.make_groups, groups={"operator": OPERATOR, "admin": OPERATOR})


class Migration(migrations.Migration):
    dependencies = [("orbit_project", "0004_rights_to_delete")]

    operations = [migrations.RunPython(grant, migrations.RunPython.noop)]
