"""Identifies an outbox in Orbit, which compares the positions of rows only within one outbox.

Two installations can give their databases one name, so a random ID is stored at first use. A copy of a database has the
same random ID, so the name counts too. The host does not, because relays may reach it under different names.
"""

import hashlib
import logging
import os
import secrets
from typing import Any, NamedTuple

IDENTITY_TABLE = "orbit_outbox_outboxidentity"
_MYSQL_DENIED = 1142
_log = logging.getLogger("orbit_sdk.outbox")


class Identity(NamedTuple):
    outbox_id: str
    former_id: str  # under which release 2.0.0 has stored the outbox's positions in Orbit


def read_identity(database: Any, destination: str, *, may_store: bool) -> Identity:
    """A server is upgraded before its projects, so the table may be missing. The outbox then keeps its former ID."""
    name = os.path.basename(database.settings_dict["NAME"])
    former_id = _digest(name, destination)
    with database.cursor() as cursor:
        if IDENTITY_TABLE not in database.introspection.table_names(cursor):
            return Identity(former_id, former_id)
        random_id = _stored_id(cursor)
        if random_id is None and may_store:
            _store_id(cursor, database.vendor)
            random_id = _stored_id(cursor)
    return Identity(former_id if random_id is None else _digest(name, destination, random_id), former_id)


def _store_id(cursor: Any, vendor: str) -> None:
    """Of several relays, the first one wins."""
    insert = f"INTO {IDENTITY_TABLE} (id, random_id) VALUES (1, %s)"
    statement = f"INSERT IGNORE {insert}" if vendor == "mysql" else f"INSERT {insert} ON CONFLICT DO NOTHING"
    try:
        cursor.execute(statement, [secrets.token_hex(16)])
    except Exception as error:
        if error.args[:1] != (_MYSQL_DENIED,):
            raise
        # A server's user needs INSERT for nothing else, and its outbox must not stop at an upgrade.
        _log.warning("The outbox is identified only by its database's name, because its ID cannot be stored: %s", error)


def _stored_id(cursor: Any) -> str | None:
    cursor.execute(f"SELECT random_id FROM {IDENTITY_TABLE}")
    row = cursor.fetchone()
    return None if row is None else str(row[0])


def _digest(*parts: str) -> str:
    return hashlib.sha256("\n".join(parts).encode()).hexdigest()[:32]
