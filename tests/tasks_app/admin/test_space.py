"""The dashboard shows the size of the database and warns if retention is behind, to those who may see every tenant."""

import secrets
from contextlib import closing
from dataclasses import replace

import pytest
from django.core.cache import cache
from django.core.management import call_command
from django.db import OperationalError, connection
from django.template.defaultfilters import filesizeformat
from django.test import Client
from django.test.utils import CaptureQueriesContext

from orbit_project.config.setting_values import LoginKey
from tasks_app import models
from tasks_app.admin.dashboard import space
from tasks_app.contract.logins import HEADER, Login, Request, Role, sign
from tasks_app.databases.backend import Size, backend_of
from tasks_app.domain.retention.kind import US_PER_DAY
from tasks_app.domain.upkeep import observation
from tasks_app.ids import new_id
from tests.support import engine
from tests.support.admin.operators import tied
from tests.support.databases import connect
from tests.tasks_app.admin.world import START, World, text, url
from tests.tasks_app.factories import make_tenant, now

TITLE, TILE, WARNING, BADGE = "Database size", "Overdue cleanup", "deleted over a day ago", "Over a day behind"
KEY = "k" * 32
MEGABYTE = 2**20


@pytest.fixture
def project_page(world: World, settings):
    """Returns a page as a viewer of the tenant's Django project sees it."""
    settings.ORBIT = replace(settings.ORBIT, login_keys=(LoginKey(world.application().name, KEY),))
    login = Login("42", "alice", Role.VIEWER, "", "https://shop.example")
    return lambda path: text(Client().get(path, headers={HEADER: sign(login, Request("GET", path, "", b""), [KEY])}))


def fall_behind(world: World) -> None:
    entry = models.AuditEntry.objects.get(object_id=world.ready().task_id)
    entry.audit_id, entry.action = new_id(now() - 500 * US_PER_DAY), "task.cancel"
    models.AuditEntry.objects.bulk_create([entry])


def size() -> Size:
    return backend_of(connection).upkeep.size()


@pytest.mark.each_engine
def test_the_size_covers_the_stored_data(world: World, viewer):
    for _ in range(4):
        world.ready(payload=f'"{secrets.token_hex(100_000)}"')

    response = viewer.get(START)

    found = response.context["space"].size
    assert found.total_bytes > 800_000
    assert filesizeformat(found.total_bytes) in text(response)
    assert WARNING not in text(response)


@pytest.mark.postgresql_only("only there does Orbit share a database with the project")
def test_the_outbox_is_counted_but_not_the_projects_own_tables(world: World, viewer):
    before = size()
    with closing(connect(engine.postgres_admin_url(connection.settings_dict["NAME"]))) as project:
        project.execute("CREATE SCHEMA shop")
        try:
            for table, rows in (("orbit_outbox_outboxentry", 1000), ("orbit_orders", 5000)):
                project.execute(
                    f"CREATE TABLE shop.{table} AS SELECT repeat('x', 1000) FROM generate_series(1, {rows})"
                )
            response = viewer.get(START)
        finally:
            project.execute("DROP SCHEMA shop CASCADE")

    found = response.context["space"].size
    assert MEGABYTE < found.outbox_bytes < found.total_bytes
    assert found.total_bytes < before.total_bytes + 4 * MEGABYTE
    assert f"including {filesizeformat(found.outbox_bytes)} for the outbox" in text(response)


def test_the_dashboard_opens_if_the_size_cannot_be_read(world: World, viewer, monkeypatch):
    def time_out(self):
        raise OperationalError("lock timeout")

    monkeypatch.setattr(type(backend_of(connection).upkeep), "size", time_out)
    assert "The size could not be read" in text(viewer.get(START))


def test_the_advised_command_ends_the_warning(world: World, viewer):
    fall_behind(world)
    page = text(viewer.get(START))
    assert TILE in page and WARNING in page and "manage.py orbit_prune" in page

    call_command("orbit_prune")
    cache.clear()

    page = text(viewer.get(START))
    assert TILE not in page and WARNING not in page


def test_the_advice_depends_on_whether_a_server_runs_maintenance(world: World, viewer, monkeypatch):
    fall_behind(world)
    models.Observation.objects.all().delete()
    assert observation.observe_if_due()
    assert "log for errors" in text(viewer.get(START))

    monkeypatch.setattr(space, "UNMAINTAINED_SECONDS", 0)

    assert "No server has run maintenance" in text(viewer.get(START))


def test_a_user_of_the_only_project_sees_the_size_and_what_is_behind(world: World, project_page):
    fall_behind(world)
    page = project_page(START)
    assert TITLE in page and TILE in page and "manage.py orbit_server orbit_prune" in page
    assert BADGE in project_page(url("fairness"))


def test_one_tenant_among_several_sees_neither(world: World, viewer, operator, project_page):
    fall_behind(World(make_tenant()))
    restricted = tied(operator, world)
    assert WARNING in text(viewer.get(START))  # This fills the cache.

    for path in (START, url("fairness")):
        for page in (project_page(path), text(restricted.get(path))):
            assert [words for words in (TITLE, TILE, WARNING, BADGE, "Up to date") if words in page] == []


def test_a_user_without_permissions_sees_no_size(world: World, client_of):
    assert TITLE not in text(client_of().get(START))


def test_a_refresh_does_not_measure_again(world: World):
    space.report(None)
    with CaptureQueriesContext(connection) as queries:
        space.report(None)
    assert len(queries) == 0
