"""Gives the database an id, so that a Django project can tell it from any other."""

import secrets

from tasks_app.databases.transactions import run_transaction
from tasks_app.models.nodes import DatabaseIdentity


def database_id() -> str:
    """The first call chooses the ID. Any number of nodes may make that call at once."""
    run_transaction(lambda tx: create_identity())
    return str(DatabaseIdentity.objects.get().database_id)


def create_identity() -> None:
    proposed = DatabaseIdentity(identity_id=1, database_id=secrets.token_hex(16))
    DatabaseIdentity.objects.bulk_create([proposed], ignore_conflicts=True)
