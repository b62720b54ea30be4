"""Lets admins delete queues and plans."""

from functools import partial
from importlib import import_module

from django.db import migrations

ADMIN = [
    ("tasks_app", "queue", "delete_queue", "Can delete queue"),
    ("tasks_app", "plan", "delete_plan", "Can delete plan"),
]
first = import_module("orbit_project.migrations.0001_operator_groups")
grant = partial(first.make_groups, groups={"admin": ADMIN})


class Migration(migrations.Migration):
    dependencies = [("orbit_project", "0003_rights_to_create")]

    operations = [migrations.RunPython(grant, migrations.RunPython.noop)]
