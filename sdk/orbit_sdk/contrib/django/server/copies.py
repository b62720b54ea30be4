"""Keeps a copy of the project's database from sending the original's outbox, or using its Orbit servers.

The database stores a *fingerprint* of where it has been used. A copy carries the original's, which does not match. Its
`places` identify the database, for example by both its ID and its name, so that one of them can change. `servers`
identify the database servers, and `keys` the project's secret keys. A database is a copy if no place matches, or if
neither a server nor a key does.
"""

import hashlib
import math
import time
from dataclasses import replace
from typing import TYPE_CHECKING

from django.apps import apps
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import connections, router, transaction
from django.db.models import QuerySet
from django.utils.encoding import force_bytes

from orbit_sdk.contract.fingerprints import CHECK_SECONDS, Fingerprint, take_fingerprint
from orbit_sdk.errors import ConfigError

if TYPE_CHECKING:  # Backends are imported before models are.
    from orbit_sdk.contrib.django.server.models import ProjectDatabase


class ProjectGuard:
    def __init__(self, using: str | None = None) -> None:
        self._using = using or router.db_for_write(apps.get_model("orbit_outbox", "OutboxEntry"))
        self._has_seen_fingerprint = False
        self._passed_at = -math.inf

    def require_original(self) -> None:
        """Raise ConfigError for a copy, or else update the fingerprint. It checks at most once in CHECK_SECONDS."""
        now = time.monotonic()
        if now - self._passed_at >= CHECK_SECONDS:
            self._compare()
            self._passed_at = now

    def is_copy(self) -> bool:
        row = self._rows().first()
        return row is not None and self._current().is_copy_of(Fingerprint.from_json(row.fingerprint))

    def copy_id(self) -> str:
        """Return the ID that an operator passes to `orbit_confirm_database` to confirm this particular copy."""
        return hashlib.sha256(self._current().places[0].encode()).hexdigest()[:32]

    def outbox_fingerprint(self) -> str:
        """Return the fingerprint by which Orbit's server recognizes the outbox that belongs to a namespace.

        It must still match after a failover, a change of the secret key, or a recreation of the tables. So it omits the
        database servers, includes the earlier keys, and names the PostgreSQL schema.
        """
        current = self._current()
        row = self._rows().first()
        stored = current if row is None else Fingerprint.from_json(row.fingerprint)
        # In a copy, the stored keys are the original's, and would make the server take it for the original.
        keys = current.keys if current.is_copy_of(stored) else current.added_to(stored).keys
        return replace(current, places=[*current.places, *self._schema_names()], servers=[], keys=keys).to_json()

    def objection(self) -> str:
        """Return why no task may run on this database, or ""."""
        return self.refusal() if self.is_copy() else ""

    def refusal(self) -> str:
        """Return the error message for a copy, without checking that this database is one."""
        refusal = (
            "the project's database is a copy. Check that TASKS does not lead to the original's Orbit. To allow "
            f"sending the copied outbox from here, run `manage.py {self._confirmation()}`"
        )
        # A `NodeDatabase` row shows that the project has used NODE, so Orbit's database may be a copy too.
        if apps.get_model("orbit_outbox", "NodeDatabase").objects.using(self._using).exists():
            refusal += (
                ".\nThat does not confirm Orbit's database. With NODE, start `manage.py orbit`, which checks both"
            )
        return f"{refusal}.\nIf you have restored a backup, use `manage.py orbit_recover` before any task runs"

    def confirm(self) -> None:
        """Make a copy an original of its own, and delete the addresses of the original's Orbit servers."""
        if self.is_copy():
            with transaction.atomic(using=self._using):
                apps.get_model("orbit_outbox", "NodeAddress").objects.using(self._using).delete()
                # The copy may have the original's name, so its first relay must draw another ID for the outbox.
                apps.get_model("orbit_outbox", "OutboxIdentity").objects.using(self._using).delete()
                self._rows().update(fingerprint=self._current().to_json())

    def _confirmation(self) -> str:
        database = "" if self._using == "default" else f" --database {self._using}"
        return f"orbit_confirm_database{database} {self.copy_id()}"

    def _schema_names(self) -> list[str]:
        if connections[self._using].vendor != "postgresql":
            return []
        with connections[self._using].cursor() as cursor:
            cursor.execute(
                "SELECT concat(current_database(), '.', relnamespace::regnamespace) FROM pg_class"
                " WHERE oid = %s::regclass",
                [self._rows().model._meta.db_table],
            )
            return list(cursor.fetchone())

    def _compare(self) -> None:
        row = self._rows().first()
        if row is None:
            self._adopt()
            return
        self._has_seen_fingerprint = True
        stored, current = Fingerprint.from_json(row.fingerprint), self._current()
        if current.is_copy_of(stored):
            raise ConfigError(self.refusal())
        # A changed server or key is added to the fingerprint. Otherwise a failover now and a new secret key later would
        # together look like a copy.
        updated = current.added_to(stored)
        if updated != stored:
            self._rows().filter(fingerprint=row.fingerprint).update(fingerprint=updated.to_json())

    def _adopt(self) -> None:
        """Store the first fingerprint, which makes this database an original."""
        if self._has_seen_fingerprint:  # A dump may be loading, and a new row would displace the dump's own.
            raise ConfigError("the project's database was emptied or is being replaced; restart this command")
        self._rows().get_or_create(pk=1, defaults={"fingerprint": self._current().to_json()})
        self._has_seen_fingerprint = True

    def _current(self) -> Fingerprint:
        return take_fingerprint(connections[self._using], self._rows().model._meta.db_table, _secret_keys())

    def _rows(self) -> QuerySet[ProjectDatabase]:
        model: type[ProjectDatabase] = apps.get_model("orbit_outbox", "ProjectDatabase")
        return model.objects.using(self._using)


def _secret_keys() -> list[bytes]:
    try:
        return [force_bytes(key) for key in (settings.SECRET_KEY, *settings.SECRET_KEY_FALLBACKS)]
    except ImproperlyConfigured:  # A project that signs nothing needs no key.
        return [b""]
