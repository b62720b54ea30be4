"""Decides whether a command's worker and relay may use the project's database with the server that they reach."""

import logging

from django.db import Error as DatabaseError
from django.db import connections, router, transaction
from django.db.models import Model, QuerySet

from orbit_sdk.contrib.django.destinations import orbit_backends
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.pooling import release_connections
from orbit_sdk.contrib.django.server.connection import is_development_node, is_in_options
from orbit_sdk.contrib.django.server.copies import ProjectGuard
from orbit_sdk.contrib.django.server.models import NodeDatabase, ProjectDatabase
from orbit_sdk.contrib.django.server.options import node_options
from orbit_sdk.credentials import Credentials
from orbit_sdk.errors import ConfigError
from orbit_sdk.worker.databases.guard import own_statements

_log = logging.getLogger("orbit_sdk.node")


def guard_for(credentials: Credentials, using: str | None = None) -> ProjectGuard:
    return DevelopmentGuard(using) if is_development_node(credentials) else ProjectGuard(using)


@own_statements()
def admit_worker(guard: ProjectGuard) -> None:
    """Raises ConfigError if the guard objects. A worker can start while the project's database is down."""
    database = connections[router.db_for_write(OutboxEntry)]
    if database.settings_dict["ENGINE"] == "django.db.backends.dummy":
        return
    try:
        is_migrated = ProjectDatabase._meta.db_table in database.introspection.table_names()
        if is_migrated and (objection := guard.objection()):
            raise ConfigError(objection)
        if is_migrated and ProjectDatabase.objects.using(database.alias).exists():
            guard.require_original()  # If a server reads the outbox, no relay keeps the fingerprint up to date.
    except DatabaseError as error:
        _log.warning("cannot check whether the project's database belongs to another environment: %s", error)
    finally:
        release_connections()


class DevelopmentGuard(ProjectGuard):
    """Keeps the development server from a database that any other has marked. It leaves no mark of its own."""

    def objection(self) -> str:
        if not any(marks.exists() for marks in self._marks()):
            return super().objection()
        return (
            "another Orbit server has used the project's outbox, so the development server would take its tasks. "
            'Configure that server with DEBUG too, for example with "NODE": {} in the OPTIONS of TASKS. If this '
            f"database is only for development, run `manage.py {self._confirmation()}`"
        )

    def confirm(self) -> None:
        with transaction.atomic(using=self._using):
            super().confirm()
            for marks in self._marks():
                marks.delete()

    def _compare(self) -> None:
        if objection := self.objection():
            raise ConfigError(objection)

    def _marks(self) -> list[QuerySet[Model]]:
        """Those that the project's other backends, which have outbox entries of their own, do not explain."""
        others = [backend.options for backend in orbit_backends().values() if is_in_options(backend.options)]
        namespaces = [node.name for node in map(node_options, others) if node is not None]
        nodes = NodeDatabase.objects.using(self._using).exclude(namespace__in=namespaces)
        return [nodes] if others else [nodes, self._rows()]
