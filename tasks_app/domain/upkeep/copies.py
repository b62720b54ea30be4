"""Keeps a server from working on a copy of Orbit's database until someone confirms it, or during a recovery.

A copy, such as a staging database loaded from a dump, would run the original's tasks again. The database stores a
fingerprint of where it lives, and is a copy if the current fingerprint disagrees with that. All work begins with a
transaction, so it is enough to refuse those.
"""

import logging
import math
import secrets
import time
from collections.abc import Sequence

from django.conf import settings
from django.db import ProgrammingError, connections

from tasks_app.contract.fingerprints import CHECK_SECONDS, Fingerprint, take_fingerprint
from tasks_app.databases import transactions
from tasks_app.databases.transactions import DATABASE, Tx, run_idempotent_transaction, run_transaction
from tasks_app.domain.tenants.projects import RELEASED
from tasks_app.models import Namespace
from tasks_app.models.nodes import DatabaseIdentity
from tasks_app.runtime import readiness
from tasks_app.runtime.first_start import NOT_MIGRATED, first_start
from tasks_app.runtime.readiness import DatabaseHeld

logger = logging.getLogger(__name__)
UNFINISHED_RECOVERY = "a recovery is unfinished: wait for orbit_recover, or run it again"


class CopyGuard:
    """A fingerprint includes the digests of the secret key and of `previous_keys`, which are being replaced.

    With `adopts`, a database without a fingerprint gets one. A development server turns that off, so that developers
    can copy their folder.
    """

    def __init__(self, previous_keys: Sequence[str] = (), *, adopts: bool = True) -> None:
        self._keys = [key.encode() for key in (settings.ORBIT.secret_key, *previous_keys)]
        self._adopts = adopts
        self._has_seen_fingerprint = False
        self._has_logged = False
        self._passed_at = -math.inf

    def install(self) -> None:
        """Makes every transaction and the readiness check call `require_original`. It needs no database yet."""
        transactions.preconditions.append(self.require_original)
        readiness.register("identity", self.require_original)

    def require_original(self) -> None:
        """Raises DatabaseHeld if the database must not be used. A success is remembered for `CHECK_SECONDS`."""
        now = time.monotonic()
        if now - self._passed_at >= CHECK_SECONDS:
            self._compare()
            self._passed_at, self._has_logged = now, False

    def is_copy(self) -> bool:
        stored = _stored().fingerprint
        return stored is not None and self._current().is_copy_of(Fingerprint.from_json(stored))

    def confirm(self, database_id: str) -> bool:
        """Lets servers use a copy. Returns False if it has another ID."""
        row = DatabaseIdentity.objects.filter(database_id=database_id)
        if self.is_copy():
            fingerprint = self._current().to_json()

            def run(tx: Tx) -> None:
                if row.update(fingerprint=fingerprint):
                    # Each namespace accepts only the original project's outbox. Once released, it accepts that of the
                    # next project that starts a server.
                    Namespace.objects.exclude(outbox=None).update(outbox=RELEASED)

            run_idempotent_transaction(run)
        return row.exists()

    def _compare(self) -> None:
        """Raises DatabaseHeld if the database must not be used.

        Otherwise it adds any new database server or secret key to the stored fingerprint, so that a failover today and
        a key rotation next month do not add up to a copy.
        """
        if first_start.is_pending():
            raise DatabaseHeld(NOT_MIGRATED)
        identity = _stored()
        if identity.recovering_since is not None:
            raise DatabaseHeld(UNFINISHED_RECOVERY)
        text = identity.fingerprint
        if text is None:
            self._adopt()
            return
        self._has_seen_fingerprint = True
        stored, current = Fingerprint.from_json(text), self._current()
        if current.is_copy_of(stored):
            self._log_copy()
            raise DatabaseHeld("the database is a copy: see the node's log for the command that confirms it")
        known = current.added_to(stored)
        if known != stored:
            DatabaseIdentity.objects.filter(fingerprint=text).update(fingerprint=known.to_json())

    def _adopt(self) -> None:
        # If the fingerprint has disappeared, a dump may be loading. A new row would take the place of the dump's own,
        # and the copy would then pass for an original.
        if self._has_seen_fingerprint:
            raise DatabaseHeld("the database is being replaced: restart the node when that is complete")
        if self._adopts:
            create_identity()
            DatabaseIdentity.objects.filter(fingerprint=None).update(fingerprint=self._current().to_json())
            self._has_seen_fingerprint = True

    def _current(self) -> Fingerprint:
        return take_fingerprint(connections[DATABASE], DatabaseIdentity._meta.db_table, self._keys)

    def _log_copy(self) -> None:
        if not self._has_logged:
            command = f"orbit_confirm_copy {DatabaseIdentity.objects.get().database_id}"
            advice = (
                "After a restore, run orbit_recover. "
                f"To run a copy's tasks, schedules and webhooks here, run the server command `{command}`"
            )
            logger.error("the database is a copy, so nothing runs", extra={"detail": advice})
            self._has_logged = True


def is_recovering() -> bool:
    return _stored().recovering_since is not None


def _stored() -> DatabaseIdentity:
    try:
        identity: DatabaseIdentity | None = DatabaseIdentity.objects.first()
    except ProgrammingError as error:
        raise DatabaseHeld("the database's fingerprint cannot be read: run manage.py migrate") from error
    return identity or DatabaseIdentity()


def database_id() -> str:
    """The first call chooses the ID. Any number of nodes may make that call at once."""
    run_transaction(lambda tx: create_identity())
    return str(DatabaseIdentity.objects.get().database_id)


def create_identity() -> None:
    proposed = DatabaseIdentity(identity_id=1, database_id=secrets.token_hex(16))
    DatabaseIdentity.objects.bulk_create([proposed], ignore_conflicts=True)
