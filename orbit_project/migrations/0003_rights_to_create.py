"""Lets operators submit, export and bulk-cancel tasks, and admins add tenants, queues and plans."""

from functools import partial
from importlib import import_module

from django.db import migrations

OPERATOR = [
    ("tasks_app", "task", "submit_task", "Can submit tasks"),
    ("tasks_app", "task", "cancel_tasks", "Can cancel many tasks at once"),
    ("tasks_app", "task", "export_tasks", "Can export tasks"),
]
ADMIN = [
    *OPERATOR,
    ("tasks_app", "application", "create_tenants", "Can add applications and namespaces"),
    ("tasks_app", "queue", "create_queue", "Can add queues"),
    ("tasks_app", "plan", "edit_plan", "Can add and edit plans"),
]
first = import_module("orbit_project.migrations.0001_operator_groups")
grant = partial(first.make_groups, groups={"operator": OPERATOR, "admin": ADMIN})


class Migration(migrations.Migration):
    dependencies = [("orbit_project", "0002_rights_on_webhooks"), ("tasks_app", "0016_rights_to_create")]

    operations = [migrations.RunPython(grant, migrations.RunPython.noop)]
