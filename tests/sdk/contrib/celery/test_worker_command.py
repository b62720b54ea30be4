"""`celery worker` and `manage.py orbit` give a task the process that Celery's worker would."""

import os
import signal
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.sdk.contrib.celery.worker_project import CELERY, MANAGE, TASKS, Site, have_ended, parent_of
from tests.support.deadlines import age_task, end_current_leases
from tests.support.sdk.node_project import SECONDS
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.timeout(600)]
BEAT = """CELERY_BEAT_SCHEDULE = {"tick": {"task": "evaluate", "args": ["note('tick')"], "schedule": 2}}"""
FLAGS = "-n one@here -l info -I jobs.included --pidfile one.pid --autoscale 2,1 -E -Ofair --without-gossip"


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with ExitStack() as stack:
        yield Site(tmp_path_factory.mktemp("worker"), stack)


@pytest.fixture(scope="class")
def launched(site):
    arguments = ("launch.py", "-A", "jobs", "worker", *FLAGS.split(), "--max-tasks-per-child", "1")
    with site.working(*arguments, SENTRY="1") as worker:
        yield worker


@pytest.mark.usefixtures("launched")
class TestPrefork:
    def test_children_start_before_any_task_from_a_template_without_threads(self, launched):
        first, second = launched.notes("worker_process_init")

        template = parent_of(first["pid"])
        assert (parent_of(second["pid"]), parent_of(template)) == (template, launched.process.pid)
        assert len(os.listdir(f"/proc/{template}/task")) == launched.notes("worker_init")[0]["threads"] == 1
        assert sum("socket" in str(one.readlink()) for one in Path(f"/proc/{template}/fd").iterdir()) == 1 + 2

    @pytest.mark.smoke
    def test_a_child_has_what_the_checks_the_flags_and_the_launcher_loaded(self, site):
        assert site.get("app.send_task('in_views')") == "found"
        assert site.get("app.send_task('of_second_app')") == "shared"
        assert site.get("app.send_task('included')") == "included"
        assert site.in_task("receivers(), settings.LAUNCHED") == [["received"], "by the launcher"]

    def test_a_spawned_django_task_has_the_receivers_too(self, site):
        assert site.web("value_of(spawned.enqueue())") == ["received"]

    def test_a_spawned_django_task_can_use_models_in_a_pool(self, site):
        assert site.web("value_of(with_pools.enqueue())") == ["spawn", True, True, True]

    @pytest.mark.parametrize(
        ("expression", "expected"),
        [
            ("self.request.hostname", "one@here"),
            ("billiard.current_process().index in (0, 1)", True),
            ("threading.current_thread() is threading.main_thread()", True),
            ("len(signal.pthread_sigmask(signal.SIG_BLOCK, [])), signal.set_wakeup_fd(-1)", [0, -1]),
            ("subprocess.run(['sh', '-c', 'kill $$; sleep 60']).returncode", -signal.SIGTERM),
            ("(pool := multiprocessing.Pool(1)).apply(abs, [-1]), pool.terminate()", [1, None]),
            ("multiprocessing.get_start_method(allow_none=True)", None),
            ("'_ORBIT_OWN_NODE' in os.environ", True),
        ],
    )
    def test_a_task_has_an_ordinary_process(self, site, expression, expected):
        assert site.in_task(expression) == expected

    def test_new_children_have_the_code_of_the_start_and_do_not_repeat_it(self, site, launched):
        (site.folder / "jobs/tasks.py").write_text("raise ImportError('half deployed')")
        try:
            pids = {site.in_task("os.getpid()") for _ in range(4)}
        finally:
            (site.folder / "jobs/tasks.py").write_text(TASKS)

        assert len(pids) == 4
        assert len(launched.notes("worker_init")) == 1

    def test_a_replaced_child_sends_its_errors_and_leaves_the_rest_alone(self, site, launched):
        work = "sys.modules['sentry_sdk'].capture_message('lost?'), subprocess.Popen(['sleep', '200']).pid, os.getpid()"
        _, background, pid = site.in_task(work)

        assert have_ended(pid)
        assert {"event": "flushed", "pid": pid, "count": 1} in launched.notes("flushed")
        for event, is_run in (("worker_process_shutdown", 1), ("own_exit_handler", 1), ("inherited_exit_handler", 0)):
            assert [one["pid"] for one in launched.notes(event)].count(pid) == is_run
        assert site.in_task("Path(scratch.name).exists(), Path('one.pid').exists()") == [True, True]
        assert "sleep" in Path(f"/proc/{background}/cmdline").read_text()
        os.kill(background, signal.SIGKILL)

    def test_the_named_worker_answers_and_logs_as_in_celery(self, site, launched):
        site.in_task("print('printed')")

        assert site.web("app.control.ping(['one@here'])") == [{"one@here": {"ok": "pong"}}]
        for text in ("one@here ready.", "WARNING/ForkPoolWorker", "--autoscale keeps its maximum of 2; -O"):
            assert text in launched.output()

    def test_a_task_is_logged_when_it_is_received_and_at_its_hard_limit(self, site, launched):
        site.web("held.apply_async(['overdue'], task_id='overdue', time_limit=0.1).id")

        launched.wait_for_line("ERROR/MainProcess] Hard time limit (0.1s) exceeded for")
        launched.wait_for_line("Task handler raised error: TimeLimitExceeded")
        assert launched.output().count("[overdue] received") == 1
        assert launched.output().count("ERROR/MainProcess] Task handler raised error: TimeLimitExceeded(0.1") == 1

    def test_tasks_whose_hooks_hang_are_listed_and_logged_but_not_stopped(self, site, launched):
        for name, expression in (("on_success", "1"), ("on_failure", "1 / 0")):
            site.web(f"hooked.apply_async([{expression!r}], task_id={name!r}, time_limit=4).id")
        pids = {name: launched.wait_for(name)["pid"] for name in ("on_success", "on_failure")}

        for name in pids:
            launched.wait_for_line(f"ERROR/MainProcess] Task hooked[{name}] has passed its time limit (4s) in a hook")
        eventually(lambda: site.web("active()") == pids, SECONDS, describe=launched.output)
        assert site.web("app.control.inspect().query_task('on_success')['one@here']['on_success'][0]") == "active"

        for name in pids:
            (site.folder / name).touch()
        eventually(lambda: site.web("active()") == {}, SECONDS, describe=launched.output)
        assert site.result("on_success") == 1
        assert launched.output().count("hooked[on_success] has passed") == 1

    def test_a_hook_that_hangs_in_the_worker_after_a_hard_limit_is_listed_too(self, site, launched):
        site.web("hooked.apply_async(['time.sleep(200)'], task_id='after_limit', time_limit=0.1).id")

        launched.wait_for_line("Task hooked[after_limit] has passed its time limit")
        eventually(lambda: site.web("active()") == {"after_limit": launched.process.pid}, SECONDS)

        (site.folder / "after_limit").touch()
        eventually(lambda: site.web("active()") == {}, SECONDS)

    def test_bootsteps_are_kept_and_have_a_timer(self, site, launched):
        site.in_task("1")

        assert launched.wait_for("timer", 2)["hostname"] == "one@here"
        assert launched.notes("step_received")

    def test_a_queue_that_only_a_route_names_is_left_to_its_own_worker(self, site, launched):
        queues = site.web("app.control.inspect().active_queues()['one@here']")

        assert [one["name"] for one in queues] == ["celery", "default"]
        assert launched.wait_for("queues")["names"] == ["celery"]

    @pytest.mark.each_engine
    def test_a_killed_child_fails_its_task_and_its_chord(self, site, launched):
        header = "[held.s('killed').set(task_id='killed'), evaluate.s('1')]"
        body = site.web(f"chord({header}, evaluate.si('2').on_error(errback.s())).delay().id")
        pid = launched.wait_for("killed")["pid"]
        assert pid in site.web("[one['worker_pid'] for one in app.control.inspect().active()['one@here']]")

        os.kill(pid, signal.SIGKILL)

        assert site.result("killed")["raised"].startswith("WorkerLostError")
        assert "signal 9. The task may have taken effect" in site.web("task_of('killed').error.message")
        assert "WorkerLostError" in site.result(body)["raised"]
        assert "WorkerLostError" in launched.wait_for("errback")["error"]

    @pytest.mark.parametrize("task", ["held", "held_late"])
    def test_an_attempt_does_not_start_before_its_child(self, site, launched, task):
        earlier = len(launched.notes("slow_child"))
        first, second = site.web(f"[{task}.delay({task!r}).id for _ in range(2)]")
        launched.wait_for(task, 2)
        third = site.web(f"{task}.delay({task!r}).id")
        site.web(f"task_id_of({third!r})")

        (site.folder / "children-are-slow").touch()
        (site.folder / task).touch()
        launched.wait_for("slow_child", earlier + 2)
        eventually(lambda: site.web(f"task_of({third!r}).state") == "RESERVED", describe=launched.output)

        assert site.web("app.control.inspect().active()['one@here']") == []
        assert site.web(f"task_of({third!r}).state") in ("RESERVED", "READY")  # The reservation may have expired.
        (site.folder / "children-are-slow").unlink()
        assert [site.result(one) for one in (first, second, third)] == [task] * 3

    @pytest.mark.parametrize("fault", ["children-fail", "forks-fail"])
    def test_tasks_wait_while_no_child_starts(self, site, launched, fault):
        earlier = launched.output().count("trying again in")
        (site.folder / fault).touch()
        ids = site.web("[evaluate.delay('1').id for _ in range(3)]")
        eventually(lambda: launched.output().count("trying again in") > earlier, describe=launched.output)

        (site.folder / fault).unlink()

        assert [site.result(one) for one in ids] == [1, 1, 1]

    def test_sigterm_to_a_child_and_its_parent_waits_for_running_tasks_without_a_limit(self, site, launched):
        # Celery has the results of earlier tasks before the worker has finished with them.
        eventually(lambda: not site.project.rows("SELECT 1 FROM orbit_task WHERE state = 'RUNNING'"), SECONDS)
        celery_id = site.web("held.delay('warm').id")
        child = launched.wait_for("warm")["pid"]

        for pid in (child, parent_of(child)):
            os.kill(pid, signal.SIGTERM)
        launched.wait_for_line("draining: 1 running\n")
        (site.folder / "warm").touch()

        assert (launched.process.wait(SECONDS), site.result(celery_id)) == (0, "warm")
        assert len(launched.notes("step_stopped")) == 2
        assert not (site.folder / "one.pid").exists()


def test_orderly_stops_are_no_crashes_of_a_late_task(site):
    celery_id = site.web("held_late.delay('late').id")
    stops = [
        ((*CELERY, "-c1"), signal.SIGQUIT, "Cold"),
        ((*CELERY, "-c1"), signal.SIGTERM, "Cold"),
        ((*MANAGE, "--concurrency=1", "--drain-timeout=0"), signal.SIGTERM, "Warm"),
    ]
    for command, number, how in stops:
        with site.working(*command, REMAP_SIGTERM="SIGQUIT", MORE_SETTINGS="CELERY_TASK_TIME_LIMIT = 900") as worker:
            worker.wait_for("late")
            task_id = site.web(f"task_id_of({celery_id!r})")
            worker.process.send_signal(number)
            assert worker.process.wait(SECONDS) == 1, worker.output()
            assert worker.notes("worker_shutting_down")[0]["how"] == how
        [(wait_us,)] = site.project.rows(
            f"SELECT available_at - updated_at FROM orbit_task WHERE task_id = '{task_id}'"
        )
        assert wait_us > 20_000_000  # What the killed child has left running gets a lease to end.
        age_task(site.project.database_url, task_id, 60)

    assert "900 s, but a shutdown stops tasks after 0 s" in worker.output()
    (site.folder / "late").touch()
    assert site.project.rows(f"SELECT state FROM orbit_attempt WHERE task_id = '{task_id}'") == [("WAITING",)] * 3
    assert site.web(f"Delivery.objects.get(task_id={task_id!r}).state") == "WAITING"  # Its queue counts it.


def test_a_cold_stop_leaves_a_plain_task_unknown_and_names_the_cause(site):
    with site.working(*CELERY, "-c1") as worker:
        celery_id = site.web("held.delay('cold').id")
        worker.wait_for("cold")
        task_id = site.web(f"task_id_of({celery_id!r})")

        worker.process.send_signal(signal.SIGQUIT)

        assert worker.process.wait(SECONDS) == 1
    end_current_leases(site.project.database_url)
    with site.working(*CELERY, "-c1"):
        state = f"SELECT state FROM orbit_task WHERE task_id = '{task_id}'"
        eventually(lambda: site.project.rows(state) == [("UNKNOWN",)], SECONDS)
    assert "DRAIN_EXPIRED" in str(site.project.rows(f"SELECT * FROM orbit_attempt WHERE task_id = '{task_id}'"))


def test_without_its_template_a_worker_finishes_its_tasks_and_fails(site):
    with site.working(*CELERY, "-c1", "-B", "-f", "child%I.log", MORE_SETTINGS=BEAT) as worker:
        worker.wait_for("tick")
        site.in_task("print('in its own file')")
        celery_id = site.web("held.delay('orphan').id")
        child = worker.wait_for("orphan")["pid"]

        os.kill(parent_of(child), signal.SIGKILL)
        worker.wait_for("worker_shutting_down")
        (site.folder / "orphan").touch()

        assert (worker.process.wait(SECONDS), site.result(celery_id)) == (1, "orphan")
    assert "the template process" in worker.output()
    assert "in its own file" in (site.folder / "child-1.log").read_text()
    assert have_ended(child)


def test_each_supervised_worker_has_a_template_and_takes_its_children_along(site):
    more = "CELERY_WORKER_MAX_MEMORY_PER_CHILD = 250_000; SILENCED_SYSTEM_CHECKS = ['orbit_celery.E013']"
    with site.working(*MANAGE, "--max-memory=600", "--loglevel=info", MORE_SETTINGS=more, NEEDY="1") as worker:
        assert site.get("app.send_task('in_views')") == "found"
        assert site.get("app.send_task('of_second_app')") == "shared"
        large = site.in_task("kept.append(b'x' * 250_000_000) or os.getpid()")
        assert worker.wait_for("own_exit_handler")["pid"] == large
        assert have_ended(large)
        assert worker.notes("inherited_exit_handler") == []
        assert site.in_task("Path(scratch.name).exists()")
        child, background = site.in_task("os.getpid(), subprocess.Popen(['sleep', '200'], process_group=0).pid")
        [started], template = worker.notes("worker_init"), parent_of(child)

        os.kill(started["pid"], signal.SIGKILL)

        assert have_ended(template, child, background)
    assert "replacing worker" not in worker.output()  # The resident sizes of ten children would exceed the limit.
    assert "bootstep jobs.tasks.Needy" in worker.output()
    assert "succeeded in" in worker.output()


@pytest.mark.parametrize(("queue", "method"), [("default", "fork"), ("gpu", "spawn")])
def test_children_start_on_demand_without_a_celery_queue_or_a_template(site, queue, method):
    more = f"CELERY_WORKER_POOL_START_METHOD = {method!r}"
    with site.working(*MANAGE, f"--queue={queue}", "--concurrency=20", MORE_SETTINGS=more) as worker:
        assert worker.notes("worker_process_init") == []

        pid = site.get(f"evaluate.apply_async(['os.getpid()'], queue={queue!r})")

        assert [one["pid"] for one in worker.notes("worker_process_init")] == [pid]
        worker.stop()


@pytest.mark.parametrize(("pool", "is_main_thread"), [("threads", False), ("solo", True)])
def test_other_pools_run_tasks_in_the_workers_process(site, pool, is_main_thread):
    with site.working(*CELERY, "-c1", "-P", pool, "-Q", "celery,gpu,new") as worker:
        place = site.in_task("os.getpid(), threading.current_thread() is threading.main_thread()")

        assert place == [worker.process.pid, is_main_thread]
        site.in_task("kept.append(caches['default'])")
        assert site.in_task("kept[0] is caches['default']")
        assert site.get("elsewhere.delay()") == "ran"
        worker.stop()


def test_spawned_children_follow_the_flags_and_sighup_restarts(site):
    flags = ("-c1", "--pool-start-method=spawn", "-n", "two@here", "-I", "jobs.included", "--soft-time-limit=0.1")
    with site.working(*CELERY, *flags) as worker:
        described = site.get("evaluate.apply_async(['receivers(), self.request.hostname'], soft_time_limit=600)")
        assert described == [["received"], "two@here"]
        assert site.get("app.send_task('included', soft_time_limit=600)") == "included"
        assert "SoftTimeLimitExceeded" in site.in_task("time.sleep(100)")["raised"]
        assert len(worker.notes("worker_init")) == 1

        worker.process.send_signal(signal.SIGHUP)

        assert worker.wait_for("worker_init", 2)["pid"] == worker.process.pid


@pytest.mark.parametrize(
    ("environ", "message"),
    [
        ({"NEEDY": "1"}, "the bootstep jobs.tasks.Needy"),
        ({"MORE_SETTINGS": "CELERY_WORKER_POOL = 'celery.concurrency.base:BasePool'"}, "--pool threads"),
        ({"CELERY_WORKER_EXCLUDE_QUEUES": "celery,default"}, "at least one queue"),
        ({"MORE_SETTINGS": "CELERY_TASK_PROTOCOL = 1"}, "orbit_celery.E011"),
    ],
)
def test_what_cannot_work_is_refused_by_name(site, environ, message):
    worker = site.start(*CELERY, **environ)

    assert worker.process.wait(SECONDS) == 2, worker.output()
    assert message in worker.output()
