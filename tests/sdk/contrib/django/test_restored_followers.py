"""After a restore, `on_failure` and `on_settled` tasks that may have run are as careful as any other task."""

from contextlib import ExitStack

import pytest

from tests.support import backups
from tests.support.databases import private_database
from tests.support.fixtures import copy_schema
from tests.support.programs import program_source
from tests.support.sdk.node_project import TASKS, create_orbit_database, project_on

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.each_engine, pytest.mark.timeout(900)]
JOBS = program_source(__file__, "restored_followers_jobs")
JOB = "sys.modules['jobs.tasks']"
IN_DOUBT = ["canceled", "canceled-unsent", "failed", "refused", "settled-after", "settled-before"]


def test_a_follow_up_task_that_may_have_run_is_unknown_unless_it_is_safe_to_repeat(tmp_path):
    with ExitStack() as stack:
        url = stack.enter_context(private_database("followers"))
        project, effects = project_on(url, tmp_path, stack), tmp_path / "effects.txt"
        files = {database: tmp_path / f"backup{n}" for n, database in enumerate({url, project.database_url})}
        (tmp_path / "jobs/tasks.py").write_text(TASKS + JOBS)
        create_orbit_database(url)
        copy_schema(project.database_url)
        project.manage("migrate")
        web = project.web()
        web(f"{JOB}.charge.using(key='taken').enqueue('good').id")
        delayed = [web(f"{JOB}.tomorrow('canceled')")]
        before, after = (web(f"{JOB}.order.enqueue('settled-{when}').id") for when in ("before", "after"))
        project.manage("orbit", "--burst")

        def cancel_settle_and_work():
            for result_id in delayed:
                web(f"{JOB}.charge.get_result({result_id!r}).cancel() and None")
            web(f"{JOB}.settle.enqueue({after!r}).id")
            project.manage("orbit", "--burst")

        web(f"{JOB}.settle.enqueue({before!r}).id")
        project.manage("orbit", "--burst", IS_BEHIND="1")
        delayed.append(web(f"{JOB}.enqueue_before_backup()"))
        for database, file in files.items():
            backups.back_up(database, file)
        cancel_settle_and_work()
        assert sorted(effects.read_text().split()) == sorted([*IN_DOUBT, "safe"])

        effects.write_text("")
        web("django.db.connections.close_all()")
        for database, file in files.items():
            backups.restore(database, file)
        project.manage("orbit_recover")
        project.manage("orbit_recover", "--resume")
        web = project.web()
        web(f"{JOB}.charge.enqueue('new').id")
        cancel_settle_and_work()

        assert sorted(effects.read_text().split()) == ["new", "safe"]
        unknown = project.rows("SELECT error_code FROM orbit_task WHERE state = 'UNKNOWN'")
        assert unknown == [("RESTORED",)] * len(IN_DOUBT)
