"""The dashboard and the metrics report the sessions that hold back PostgreSQL's vacuum."""

import contextlib
import secrets
from collections.abc import Callable, Iterator

import pytest
from django.db import connection

from tasks_app import models
from tasks_app.api.views.service_views import EXPORTED_REGISTRY
from tasks_app.databases.backend import backend_of
from tasks_app.domain.reports import attention
from tasks_app.domain.upkeep import observation
from tasks_app.ids import new_id
from tasks_app.instants import US_PER_SECOND
from tests.support import engine
from tests.support.admin.operators import tied
from tests.support.databases import connect
from tests.support.waiting import eventually
from tests.tasks_app.admin.world import START, World, text
from tests.tasks_app.factories import now

pytestmark = pytest.mark.postgresql_only("only PostgreSQL shows snapshots to an ordinary user")
HOUR_US = 3600 * US_PER_SECOND
TITLE = "Old database snapshots"


@pytest.fixture
def hold(world: World) -> Iterator[Callable[..., str]]:
    """Opens a transaction as another user, and returns its application name."""

    def begin(*, database: str = "", writes: bool = False) -> str:
        name = f"report-{secrets.token_hex(4)}"
        url = engine.postgres_admin_url(database or connection.settings_dict["NAME"])
        session = stack.enter_context(contextlib.closing(connect(url)))
        session.execute(f"SET application_name = '{name}'")
        session.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
        session.execute("SELECT pg_current_xact_id()" if writes else "SELECT 1")
        return name

    with contextlib.ExitStack() as stack:
        yield begin


def submit_at(world: World, at_us: int) -> None:
    """Every transaction that is open now then seems to have been open at that time."""
    models.AuditEntry.objects.filter(object_id=world.ready().task_id).update(audit_id=new_id(at_us))


def held_since(name: str) -> int | None:
    found = backend_of(connection).upkeep.old_snapshots(now() - attention.OLD_SNAPSHOT_SECONDS * US_PER_SECOND)
    return next((since for holder, since in found.items() if name in holder), None)


def test_another_users_snapshot_is_dated_by_the_first_submission_after_it(world: World, hold):
    then = now() - HOUR_US
    old, elsewhere = hold(), hold(database="postgres")
    submit_at(world, then)
    submit_at(world, then + HOUR_US // 2)
    since = eventually(lambda: held_since(old))  # a writer of a parallel test is reported in its place until it ends
    assert then <= since <= then + US_PER_SECOND + 1
    assert held_since(elsewhere) is None


def test_a_writer_in_any_database_is_reported_but_not_the_transactions_after_it(world: World, hold):
    old = hold(database="postgres", writes=True)
    submit_at(world, now() - HOUR_US)
    young = hold(database="postgres", writes=True)
    world.ready()
    assert held_since(old) is not None
    assert held_since(young) is None


def test_the_dashboard_names_the_holder_only_to_operators_of_all_tenants(world: World, hold, viewer, operator):
    name = hold(writes=True)
    submit_at(world, now() - HOUR_US)
    assert any(name in holder for holder in attention.old_snapshots().names)
    page = text(viewer.get(START))
    assert TITLE in page and "pid " in page
    restricted = text(tied(operator, world).get(START))
    assert TITLE in restricted and "pid " not in restricted


def test_the_metrics_have_the_age_of_the_oldest_snapshot(world: World, hold):
    hold(writes=True)
    submit_at(world, now() - HOUR_US)
    models.Observation.objects.all().delete()
    assert observation.observe_if_due()
    age = EXPORTED_REGISTRY.get_sample_value("orbit_needs_person_oldest_seconds", {"kind": "old_snapshots"})
    assert age is not None and age >= 3500
