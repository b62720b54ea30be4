"""A project's database in this process, with the derived database next to it and a node that serves that one."""

from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from typing import Any
from unittest.mock import patch

from django.apps import apps
from django.db import connections
from django.test import override_settings

from orbit_project.config.database_urls import parse_database_url
from orbit_sdk.contrib.django.server.models import NodeDatabase
from orbit_sdk.contrib.django.server.options import node_options
from tasks_app.domain.tenants.credentials import token_digest
from tests.support import engine
from tests.support.databases import connect, private_database
from tests.support.fixtures import copy_schema
from tests.support.server import ServerProcess, bootstrap
from tests.support.waiting import eventually

PROJECT = "project"  # the alias of the project's database


@dataclass(frozen=True)
class DerivedSite:
    database_url: str
    server: ServerProcess

    def execute(self, sql: str, *params: object) -> None:
        """Runs a statement in Orbit's database."""
        with closing(connect(self.database_url)) as connection:
            connection.cursor().execute(sql.replace("%s", "?") if engine.chosen_engine() == "sqlite" else sql, params)

    def add_tenant(self, application: str, namespace: str, policy: str = "AGED") -> None:
        """Creates a namespace that accepts the token which NODE derives for it."""
        node = node_options({"NODE": {"APPLICATION": application, "NAMESPACE": namespace}})
        assert node is not None
        issued = bootstrap(self.database_url, application=application, namespace=namespace, policy=policy)
        digests = token_digest(node.tokens[0]), token_digest(issued.token)
        self.execute("UPDATE orbit_credential SET token_digest = %s WHERE token_digest = %s", *digests)
        (database_id,) = eventually(self._identity)
        NodeDatabase.objects.create(namespace=node.name, database_id=database_id)

    def _identity(self) -> tuple[str] | None:
        with closing(connect(self.database_url)) as connection:
            cursor = connection.cursor()
            cursor.execute("SELECT database_id FROM orbit_database_identity")
            row: tuple[str] | None = cursor.fetchone()
        return row


class _OutboxRouter:
    def __init__(self, alias: str) -> None:
        self._alias = alias

    def db_for_write(self, model: Any, **hints: object) -> str | None:
        return self._alias if model._meta.app_label == "orbit_outbox" else None

    db_for_read = db_for_write


@contextmanager
def project_database(alias: str) -> Iterator[str]:
    """Moves the outbox to a new database with one of Django's own backends, and gives its URL."""
    with private_database(alias) as url, override_settings(DATABASE_ROUTERS=[_OutboxRouter(alias)]):
        place = parse_database_url(url)
        given = {
            "ENGINE": f"django.db.backends.{place.engine.replace('sqlite', 'sqlite3')}",
            **{name.upper(): getattr(place, name) or "" for name in ("name", "user", "password", "host", "port")},
            "OPTIONS": dict(place.option),
        }
        with patch.dict(connections.settings, {alias: connections.configure_settings({"default": given})["default"]}):
            try:
                with connections[alias].schema_editor() as editor:
                    for model in apps.get_app_config("orbit_outbox").get_models():
                        editor.create_model(model)
                yield url
            finally:
                connections[alias].close()
                del connections[alias]


@contextmanager
def derived_site() -> Iterator[DerivedSite]:
    """The node's address is not published, so `"NODE": {}` cannot reach it."""
    with ExitStack() as stack:
        url = stack.enter_context(project_database(PROJECT))
        if engine.chosen_engine() != "postgresql":
            name_of = engine.database_name
            with patch.object(engine, "database_name", lambda purpose: f"{name_of(purpose)}_orbit"):
                url = stack.enter_context(private_database(PROJECT))
        copy_schema(url)
        site = DerivedSite(url, stack.enter_context(ServerProcess(url, ORBIT_LEASE_MS="600000")))
        site.add_tenant("django", "production")
        yield site
