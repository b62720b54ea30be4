"""A server or a relay refuses a later release's migration if it cannot run beside it, and accepts any other."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from django.core.management import CommandError, call_command
from django.db import connection, migrations
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.recorder import MigrationRecorder
from django.db.migrations.state import ProjectState

from orbit_sdk import ConfigError
from orbit_sdk.contrib.celery import migrations as celery_migrations
from orbit_sdk.contrib.django.models import OutboxEntry
from tasks_app.contract import barriers
from tasks_app.databases import transactions
from tasks_app.runtime.newer_schema import SchemaGuard
from tasks_app.runtime.readiness import DatabaseHeld
from tests.releases.archive import CODE, ROOT
from tests.releases.deployment import Programs, checkout_of, project_with_server
from tests.support.databases import private_database
from tests.support.fixtures import copy_schema
from tests.support.sdk.relays import SendBatch, send  # noqa: F401 (a fixture)
from tests.system.outbox.test_outbox_order import call
from tests.tasks_app.factories import make_tenant, run_one, submit

pytestmark = pytest.mark.each_engine
REFUSAL = "9999_later, which Orbit"
MIGRATION = """
from django.db import migrations

class Migration(migrations.Migration):
    needs_stopped_servers = {needs_stop}
    dependencies = [{parent!r}]
"""


@pytest.fixture
def recorder(transactional_db: None, monkeypatch: pytest.MonkeyPatch) -> Iterator[MigrationRecorder]:
    monkeypatch.setattr("tasks_app.contract.barriers.CHECK_SECONDS", 0)
    monkeypatch.setattr("orbit_sdk.contract.barriers.CHECK_SECONDS", 0)
    recorder = MigrationRecorder(connection)
    yield recorder
    recorder.migration_qs.filter(name__contains="9999_later").delete()


def test_every_barrier_is_listed() -> None:
    loaded = MigrationLoader(None).disk_migrations.values()
    found = {str(migration) for migration in loaded if getattr(migration, "needs_stopped_servers", False)}
    for path in Path(celery_migrations.__file__).parent.glob("[0-9]*.py"):  # The tests do not install that app.
        if "needs_stopped_servers = True" in path.read_text():
            found.add(f"orbit_celery.{path.stem}")

    assert found == barriers.KNOWN


def test_a_barrier_holds_from_its_first_operation_until_it_is_reversed(recorder: MigrationRecorder) -> None:
    during = []
    migration = migrations.Migration("9999_later", "tasks_app")
    migration.needs_stopped_servers, migration.atomic = True, False
    look = lambda apps, schema_editor: during.append(barriers.refusal(connection))  # noqa: E731
    migration.operations = [migrations.RunPython(look, look)]
    barriers.record_barriers([(migration, False)], ["tasks_app"], migrations.RunSQL)

    for run in (migration.apply, migration.apply, migration.unapply):  # An interrupted migration runs again.
        with connection.schema_editor(atomic=False) as editor:
            run(ProjectState(), editor)

    assert [REFUSAL in reason for reason in during] == [True] * 3
    assert barriers.refusal(connection) is None


def test_a_running_server_starts_no_task_after_a_barrier(
    recorder: MigrationRecorder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transactions, "preconditions", [SchemaGuard().require_compatible])
    tenant = make_tenant()
    recorder.record_applied("tasks_app", "9999_later")
    submit(tenant)

    recorder.record_applied(barriers.APP, "tasks_app.9999_later")

    with pytest.raises(DatabaseHeld, match=REFUSAL):
        run_one(tenant)
    with pytest.raises(CommandError, match=REFUSAL):
        call_command("migrate")


def test_a_running_relay_sends_nothing_until_the_barrier_is_gone(recorder: MigrationRecorder, send: SendBatch) -> None:  # noqa: F811
    send()
    recorder.record_applied("orbit_outbox", "9999_later")
    recorder.record_applied(barriers.APP, "orbit_outbox.9999_later")
    call("charge", "main")

    with pytest.raises((ConfigError, DatabaseHeld), match=REFUSAL):
        send()
    assert OutboxEntry.objects.get().state == "PENDING"

    recorder.record_unapplied(barriers.APP, "orbit_outbox.9999_later")
    send()
    assert OutboxEntry.objects.get().state == "SENT"


def test_a_relay_that_cannot_read_the_migrations_warns_and_sends(
    recorder: MigrationRecorder,
    send: SendBatch,  # noqa: F811
    caplog: pytest.LogCaptureFixture,
) -> None:
    call("charge", "main")
    connection.cursor().execute("ALTER TABLE django_migrations RENAME TO hidden_migrations")
    try:
        send()
        send()
    finally:
        connection.cursor().execute("ALTER TABLE hidden_migrations RENAME TO django_migrations")

    assert OutboxEntry.objects.get().state == "SENT"
    assert caplog.text.count("Cannot check whether a later release") == 1


def later_release(folder: Path, app: str, package: str, *, needs_stop: bool) -> Path:
    """The current code with one more migration."""
    if not folder.exists():
        for name in CODE[1:]:
            shutil.copytree(ROOT / name, folder / name)
    [parent] = MigrationLoader(None).graph.leaf_nodes(app)
    (folder / package / "migrations/9999_later.py").write_text(MIGRATION.format(needs_stop=needs_stop, parent=parent))
    return folder


def refusal_of(programs: Programs, *arguments: str) -> str:
    done = programs.attempt("-m", "django", *arguments)
    assert done.returncode != 0, done.stdout
    return done.stdout + done.stderr


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.database
@pytest.mark.postgresql_only("the README's setup has both schemas in one database")
def test_a_project_does_not_start_after_a_later_releases_barrier(tmp_path: Path) -> None:
    with private_database("later") as url:
        copy_schema(url)
        current = project_with_server("bank", ROOT, url, tmp_path)
        later = project_with_server("bank", tmp_path / "later", url, tmp_path)

        later_release(later.checkout, "tasks_app", "tasks_app", needs_stop=False)
        later_release(later.checkout, "orbit_outbox", "sdk/orbit_sdk/contrib/django", needs_stop=True)
        later.run("-m", "django", "orbit_server", "migrate")
        later.run("-m", "django", "migrate", "--run-syncdb")
        assert f"orbit_outbox.{REFUSAL}" in refusal_of(current, "orbit", "--burst")
        assert f"orbit_outbox.{REFUSAL}" in refusal_of(current, "orbit_outbox_relay")

        later_release(later.checkout, "workers_app", "workers_app", needs_stop=True)
        later.run("-m", "django", "orbit_server", "migrate")
        assert f"workers_app.{REFUSAL}" in refusal_of(current, "orbit", "--burst")
        assert f"workers_app.{REFUSAL}" in refusal_of(current, "orbit_server", "orbit_serve", "--bind=127.0.0.1:0")
        assert f"workers_app.{REFUSAL}" in refusal_of(current, "orbit_server", "orbit_prune")


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.database
@pytest.mark.old_release
@pytest.mark.postgresql_only("the README's setup has both schemas in one database")
def test_release_1_10_does_not_start_under_node_and_2_0_does(tmp_path: Path) -> None:
    with private_database("older") as url:
        copy_schema(url)
        programs = project_with_server("bank", ROOT, url, tmp_path)
        programs.run("-m", "django", "migrate", "--run-syncdb")

        programs.checkout = checkout_of("4606731")
        assert "orbit_1_cannot_run_on_a_database_of_orbit_2" in refusal_of(programs, "orbit", "--burst")

        programs.checkout = checkout_of("f708249")
        programs.run("-m", "django", "orbit", "--burst")
