"""Converts the rows that a web process of a release before 2.0 has written since migration 0023."""

from importlib import import_module

from django.db import migrations

move = import_module("orbit_sdk.contrib.django.migrations.0023_move_hidden_facts").move


class Migration(migrations.Migration):
    atomic = False

    dependencies = [("orbit_outbox", "0024_outboxidentity")]

    operations = [migrations.RunPython(move, migrations.RunPython.noop, hints={"model_name": "outboxentry"})]
