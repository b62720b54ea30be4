"""A project is backed up under load, keeps working, is restored and runs `manage.py orbit_recover`."""

from collections import Counter
from contextlib import ExitStack, closing

import pytest

from tests.support import backups
from tests.support.databases import connect, private_database
from tests.support.fixtures import copy_schema
from tests.support.programs import program_source
from tests.support.sdk.node_project import SECONDS, TASKS, Copy, Project, create_orbit_database, execute, project_on
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.timeout(900)]
JOBS = program_source(__file__, "restore_jobs")
MODULE = "sys.modules['jobs.tasks']"


def rows(url: str, query: str) -> list[tuple]:
    with closing(connect(url)) as connection:
        cursor = connection.cursor()
        cursor.execute(query)
        return list(cursor.fetchall())


def stop(service: Copy) -> None:
    service.process.terminate()
    assert service.process.wait(SECONDS) == 0, service.output()


def unsuccessful(project: Project) -> set[tuple]:
    query = "SELECT handler, state, error_code FROM orbit_task JOIN orbit_handler USING (handler_ref)"
    return set(project.rows(f"{query} WHERE state <> 'SUCCEEDED'"))


@pytest.mark.parametrize(
    "with_project",
    [
        pytest.param(False, id="Orbit alone", marks=pytest.mark.each_engine),
        pytest.param(True, id="shared database", marks=pytest.mark.postgresql_only("shares the project's database")),
    ],
)
def test_no_unsafe_work_runs_twice_and_no_committed_enqueue_is_lost(tmp_path, with_project):
    with ExitStack() as stack:
        url = stack.enter_context(private_database("restored"))
        project, effects, backup = project_on(url, tmp_path, stack), tmp_path / "effects.txt", tmp_path / "backup"
        own = "public." if url == project.database_url else ""
        pending = f"SELECT id FROM {own}orbit_outbox_outboxentry WHERE state <> 'SENT'"
        (tmp_path / "jobs/tasks.py").write_text(TASKS + JOBS)
        effects.touch()
        create_orbit_database(url)
        copy_schema(project.database_url)
        project.manage("migrate")
        execute(url, f"CREATE TABLE {own}placed (name TEXT, result_id TEXT)", f"CREATE TABLE {own}credits (name TEXT)")
        web = project.web()
        web(f"{MODULE}.place(100)")  # These entries stay pending until the backup is made.
        execute(url, f"UPDATE {own}orbit_outbox_outboxentry SET next_attempt_at = '2999-01-01 00:00:00'")
        release = f"UPDATE {own}orbit_outbox_outboxentry SET next_attempt_at = created_at WHERE id <= 4"
        service = project.start("before")
        service.wait_until_ready()
        web(f"{MODULE}.place(0) or {MODULE}.loader.start()")
        eventually(lambda: "mail-1 " in effects.read_text(), SECONDS, describe=service.output)

        backups.back_up(project.database_url, backup)
        (tmp_path / "backed-up").touch()
        execute(url, release)
        web(f"{MODULE}.loader.join() or {MODULE}.place(101)")
        eventually(lambda: not rows(url, pending) and not unsuccessful(project), SECONDS, describe=service.output)
        stop(service)
        backups.restore(project.database_url, backup, schema=None if with_project else "orbit")
        execute(url, release)
        web(f"{MODULE}.place(102)")  # during the outage

        refused = project.start("unrecovered")
        assert refused.process.wait(SECONDS) == 2, refused.output()
        assert "orbit_recover" in refused.output()
        assert with_project or "does not know a task" in refused.output()
        assert "Revoked credentials" in project.manage("orbit_recover")
        project.manage("orbit_recover", "--resume")
        service = project.start("after")
        service.wait_until_ready()
        eventually(
            lambda: not rows(url, pending) and unsuccessful(project) == {("jobs.tasks.mail", "UNKNOWN", "RESTORED")},
            SECONDS,
            describe=lambda: f"{unsuccessful(project)}\n{service.output()}",
        )

        placed, runs = dict(rows(url, f"SELECT * FROM {own}placed")), Counter(effects.read_text().split())
        runs.update(name for (name,) in rows(url, f"SELECT name FROM {own}credits"))
        children = {f"child-{name}" for name in placed if name.startswith("order")}
        children |= {f"fee-{name}" for name in placed if name.startswith("credit") or name == "order-101"}
        assert set(runs.values()) == {1}, runs
        assert (placed.keys() | children) - runs.keys() == {"mail-102"}
        assert ("charge-101" in placed) is not with_project
        states = dict(project.rows("SELECT reference, state FROM orbit_task"))
        assert states[placed["mail-100"]] == states[placed["mail-102"]] == "UNKNOWN"
        for name, result_id in placed.items():
            if states[result_id] != "UNKNOWN":
                assert web(f"value_of({MODULE}.{name.partition('-')[0]}, {result_id!r})") == name
        assert web(f"{MODULE}.mail.get_result({placed['mail-100']!r}).metadata['orbit_state']") == "UNKNOWN"
        stop(service)
