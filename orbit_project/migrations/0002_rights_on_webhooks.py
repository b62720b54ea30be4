"""Gives the groups of existing installations the rights on webhooks."""

from functools import partial
from importlib import import_module

from django.db import migrations

first = import_module("orbit_project.migrations.0001_operator_groups")
NEW = {name: [right for right in rights if right[1] == "webhook"] for name, rights in first.GROUPS.items()}


class Migration(migrations.Migration):
    dependencies = [("orbit_project", "0001_operator_groups"), ("tasks_app", "0013_webhooks")]

    operations = [migrations.RunPython(partial(first.make_groups, groups=NEW), migrations.RunPython.noop)]
