"""Decides whether a command's worker and relay may use the project's database with the server that they reach.

If a developer connects to the database of a real deployment, the development server must not run its tasks. Every other
server leaves a *mark* there, a `NodeDatabase` row or the *fingerprint* by which `copies.py` recognizes the database. A
mark makes the outbox *shared*. The development server then takes only entries whose destination has the suffix
DEVELOPMENT. The *marker file* in `.orbit` tells the developer's web processes to add that suffix.
"""

import logging

from django.db import Error as DatabaseError
from django.db import InterfaceError, OperationalError, connections, router, transaction
from django.db.models import Model, QuerySet

from orbit_sdk.contract.barriers import OutboxBarriers
from orbit_sdk.contrib.django.models import OutboxCommand, OutboxEntry, OutboxState
from orbit_sdk.contrib.django.server.connection import is_development_node, is_in_options, shared_outbox_marker
from orbit_sdk.contrib.django.server.copies import ProjectGuard
from orbit_sdk.contrib.django.server.models import NodeDatabase, ProjectDatabase
from orbit_sdk.contrib.django.server.options import node_options
from orbit_sdk.contrib.django.sharing.destinations import DEVELOPMENT, MAIN, alias_in, destination_of, orbit_backends
from orbit_sdk.contrib.django.sharing.pooling import release_connections
from orbit_sdk.credentials import Credentials
from orbit_sdk.errors import ConfigError
from orbit_sdk.worker.databases.guard import own_statements

_log = logging.getLogger("orbit_sdk.node")


def guard_for(credentials: Credentials, alias: str | None, using: str | None = None) -> ProjectGuard:
    """Call this before creating a relay, because it can change the destination of the backend `alias`."""
    return development_guard(alias, using) if is_development_node(credentials) else ProjectGuard(using)


@own_statements()
def development_guard(alias: str | None, using: str | None = None) -> DevelopmentGuard:
    guard = DevelopmentGuard(using, alias)
    try:
        guard.choose_entries()
    except DatabaseError as error:  # If the outbox is shared, the guard objects before the relay reads it.
        _log.warning("cannot check whether another server uses the project's outbox: %s", error)
    finally:
        release_connections()
    return guard


@own_statements()
def admit_worker(guard: ProjectGuard) -> None:
    """Raise ConfigError if the guard does not let a worker start on this database.

    A database that is down raises its error, because it may be a copy. One that is not yet migrated passes.
    """
    database = connections[router.db_for_write(OutboxEntry)]
    try:
        if not _is_migrated(database.alias):
            return
        require_known_schema(database.alias)
        objection = guard.objection()
        if objection:
            raise ConfigError(objection)
        if ProjectDatabase.objects.using(database.alias).exists():
            # This also updates the fingerprint. A relay usually does, but none runs if the server itself reads the
            # outbox.
            guard.require_original()
    except OperationalError, InterfaceError:
        raise
    except DatabaseError as error:
        _log.warning("cannot check whether the project's database belongs to another environment: %s", error)
    finally:
        release_connections()


def require_known_schema(using: str) -> None:
    """Raise ConfigError if a later release has migrated the project's database incompatibly."""
    if refusal := OutboxBarriers(lambda: connections[using], DatabaseError).refusal():
        raise ConfigError(refusal)


def _is_migrated(using: str) -> bool:
    database = connections[using]
    is_configured = database.settings_dict["ENGINE"] != "django.db.backends.dummy"
    return is_configured and ProjectDatabase._meta.db_table in database.introspection.table_names()


class DevelopmentGuard(ProjectGuard):
    """Keeps the development server from taking another server's entries. It leaves no mark itself."""

    def __init__(self, using: str | None = None, alias: str | None = None) -> None:
        super().__init__(using)
        self._alias = alias
        self._destination = destination_of(alias)

    def choose_entries(self) -> None:
        """If the outbox is shared, create the marker file, so that only the suffixed entries are taken.

        A copy is left as it is, because `objection` refuses it anyway.
        """
        if _is_migrated(self._using) and self._is_shared() and not self.is_copy():
            shared_outbox_marker().parent.mkdir(exist_ok=True)
            shared_outbox_marker().touch()
            self._destination = destination_of(self._alias)  # With the marker file, this now has the suffix.

    def notice(self) -> str:
        """Return what to tell the developer if the outbox is shared, or an empty string."""
        if not self._destination.endswith(DEVELOPMENT):
            return ""
        try:
            pending = OutboxEntry.objects.using(self._using).filter(state=OutboxState.PENDING)
            count = pending.filter(destination=alias_in(self._destination)).count()
            confirmation = self._confirmation()
        except DatabaseError as error:
            return f"the project's outbox cannot be read: {error}"
        finally:
            release_connections()
        return (
            "another Orbit server has used the project's outbox, so the development server takes only the entries "
            f"that are marked for it, as new ones with DEBUG are. It leaves the others ({count} pending). If this "
            f"database is only for development, run `manage.py {confirmation}` to take them too"
        )

    def objection(self) -> str:
        if self._destination != destination_of(self._alias):  # The marker file has been created or deleted since.
            return "the development server's part of the outbox has changed; restart this command"
        if not self._may_take_others_work():
            return super().objection()
        if self.is_copy():
            detail = "The project's database is also a copy, so they may repeat the work of the original"
        else:
            detail = "Restart `manage.py orbit` with DEBUG, and it takes only its own"
        return (
            "another Orbit server has used the project's outbox, so the development server would take its tasks. "
            f"{detail}. If this database is only for development, run `manage.py {self._confirmation()}` to take "
            "every pending entry"
        )

    def _may_take_others_work(self) -> bool:
        # In a copy, even the entries with the development server's destination may be the original's.
        if not self._is_shared():
            return False
        has_own_destination = self._destination.endswith(DEVELOPMENT)
        return not has_own_destination or self.is_copy()

    def confirm(self) -> None:
        """Give the whole outbox to the development server, for `manage.py orbit_confirm_database`."""
        with transaction.atomic(using=self._using):
            super().confirm()
            for marks in self._marks():
                marks.delete()
            for model in (OutboxEntry, OutboxCommand):
                for alias in (MAIN, *orbit_backends()):
                    model.objects.using(self._using).filter(destination=alias + DEVELOPMENT).update(destination=alias)
        shared_outbox_marker().unlink(missing_ok=True)

    def _is_shared(self) -> bool:
        return any(marks.exists() for marks in self._marks())

    def _compare(self) -> None:
        """Raise the objection, if any. Unlike the base class, store no fingerprint, which would count as a mark."""
        objection = self.objection()
        if objection:
            raise ConfigError(objection)

    def _marks(self) -> list[QuerySet[Model]]:
        """Return the queries for the marks that make the outbox shared.

        A backend whose OPTIONS name its own server (`is_in_options`) has another destination, so the marks of its
        namespace do not count. The fingerprint (`_rows`) does not say who stored it, so it counts only if there is no
        such backend.
        """
        all_options = [backend.options for backend in orbit_backends().values()]
        other_backends_options = [options for options in all_options if is_in_options(options)]
        namespaces = [node.name for node in map(node_options, other_backends_options) if node is not None]
        node_rows = NodeDatabase.objects.using(self._using).exclude(namespace__in=namespaces)
        if other_backends_options:
            return [node_rows]
        fingerprint_rows = self._rows()
        return [node_rows, fingerprint_rows]
