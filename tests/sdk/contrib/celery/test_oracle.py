"""The same scenarios and the same `celery worker` command on Redis and on Orbit."""

from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import django
import pytest

from tests.support.sdk.celery_oracle import (
    CALLS,
    CANVAS,
    COMMAND,
    DIFFERENCES,
    NEED_CHILDREN,
    Deployment,
    private_redis,
    scenario_project,
)

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.timeout(900)]
STARTUP = ["celeryd_init", "worker_init", "after_setup_logger", "after_setup_task_logger", "celeryd_after_setup"]
CHILD = ["worker_process_init", "worker_process_shutdown"]
IN_THREADS = [one for one in CALLS + CANVAS if one not in NEED_CHILDREN]
RETRYING_CHAIN = "(work.visit.s([], retry=True).set(countdown=1) | work.visit.s()).delay().id"


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    with ExitStack() as stack:
        yield scenario_project(tmp_path_factory.mktemp("oracle"), stack)


@pytest.fixture(scope="module")
def redis(tmp_path_factory):
    with private_redis(tmp_path_factory.mktemp("redis")) as url:
        yield url


def deploy_both(project, broker, label, **environ):
    """Celery comes first, here and in every pair below."""
    celery = Deployment(project, "celery", label, CELERY_BROKER_URL=broker, **environ)
    return celery, Deployment(project, "orbit", label, **environ)


@pytest.fixture(scope="module")
def with_database(project, redis):
    """The reports of the first workers, which store results with django-celery-results."""

    def run(side):
        with side.working(concurrency=3):
            side.evaluate(f"driver.run({DIFFERENCES + CALLS + CANVAS})")
            assert side.outcome(side.evaluate("work.hourly.delay().id")) == "ran"
        return side.evaluate("driver.report() | {'signals': [one for one in journal.read() if 'signal' in one]}")

    return [run(side) for side in deploy_both(project, f"{redis}/0", "database")]


@pytest.fixture(scope="module")
def with_redis(project, redis, with_database):
    """The reports of the second workers. They run side by side, as during a switch, and store results in Redis."""

    def run(side):
        with side.working():
            starts = [side.outcome(one) for one in clocks[side]]
            hourly = side.evaluate("work.hourly.delay().id")
            side.evaluate(f"driver.run({CANVAS})")
            visited = side.outcome(chains[side])
        hourly_state = side.evaluate(f"work.hourly.AsyncResult({hourly!r}).state")
        return side.evaluate("driver.report()") | {"starts": starts, "hourly": hourly_state, "visited": visited}

    sides = deploy_both(project, f"{redis}/1", "redis", CELERY_RESULT_BACKEND=f"{redis}/2")
    clocks = {side: side.evaluate("[work.clock.apply_async(priority=n).id for n in (3, 9, 1)]") for side in sides}
    chains = {side: side.evaluate(RETRYING_CHAIN) for side in sides}
    with ThreadPoolExecutor() as pool:
        return list(pool.map(run, sides))


@pytest.fixture(scope="module")
def with_threads(project, redis):
    def run(side):
        with side.working(3, (*COMMAND, "--pool=threads")):
            side.evaluate(f"driver.run({IN_THREADS})")
        return side.evaluate("driver.report()")

    return [run(side) for side in deploy_both(project, f"{redis}/4", "threads")]


def assert_agreement(reports, scenario):
    if scenario == "mail_through_a_published_package" and django.VERSION >= (6, 0):
        pytest.skip("django-celery-email cannot send on Django 6, with any broker")
    celery, orbit = (report[scenario] for report in reports)
    assert celery["value"] == celery["expected"]
    assert orbit["value"] == celery["value"]
    assert orbit["events"] == celery["events"]


@pytest.mark.each_engine
@pytest.mark.parametrize("scenario", CALLS + CANVAS)
def test_results_hooks_and_signals_agree(with_database, scenario):
    assert_agreement(with_database, scenario)


@pytest.mark.each_engine
@pytest.mark.parametrize("scenario", DIFFERENCES)
def test_each_side_differs_as_documented(with_database, scenario):
    celery, orbit = (report[scenario] for report in with_database)

    assert (celery["value"], orbit["value"]) == (celery["expected"], orbit["expected"])


@pytest.mark.parametrize("scenario", IN_THREADS)
def test_the_thread_pools_agree(with_threads, scenario):
    assert_agreement(with_threads, scenario)


def test_a_hard_time_limit_has_the_same_hooks_and_signals_but_each_once(with_database):
    celery, orbit = (report["hard_time_limit"]["events"] for report in with_database)

    assert orbit == sorted(set(celery))


def test_worker_signals_agree(with_database):
    for report in with_database:
        by_process = defaultdict(list)
        for entry in report["signals"]:
            by_process[entry["pid"]].append(entry["signal"])
        main, *others = by_process.values()

        assert main == [*STARTUP, "worker_ready", "worker_shutting_down", "worker_shutdown"]
        assert CHILD in others


def test_worker_signals_have_the_same_arguments(with_database):
    celery, orbit = ({one["signal"]: one["arguments"] for one in report["signals"]} for report in with_database)

    assert orbit == celery


@pytest.mark.parametrize("scenario", CANVAS)
def test_the_canvas_agrees_with_results_in_redis(with_redis, scenario):
    assert_agreement(with_redis, scenario)


def test_the_smallest_priority_runs_first_on_redis_and_after_the_move_to_orbit(with_redis):
    assert [min(zip(report["starts"], (3, 9, 1), strict=True))[1] for report in with_redis] == [1, 1]


def test_only_orbit_counts_the_starts_of_another_worker_for_a_rate_limit(with_redis):
    assert [report["hourly"] for report in with_redis] == ["SUCCESS", "PENDING"]


def test_during_a_switch_retries_and_chains_stay_on_their_broker(with_redis):
    assert [report["visited"] for report in with_redis] == [["celery"] * 3, ["orbit"] * 3]


def test_after_a_switch_back_orbit_sends_retries_and_successors_to_the_restored_broker(project, redis):
    celery, orbit = deploy_both(project, f"{redis}/3", "back")
    chord = "canvas.chord([work.visit.s([]), work.visit.s([])])(work.visit.s()).id"
    queued = [orbit.evaluate(one) for one in (RETRYING_CHAIN, "(work.visit.s([]) | work.visit.s()).delay().id", chord)]

    with celery.working(), orbit.working(command=("manage.py", "orbit"), CELERY_BROKER_URL=f"{redis}/3"):
        visited = [celery.outcome(one) for one in queued]

    assert visited == [["orbit", "celery", "celery"], ["orbit", "celery"], [["orbit"], ["orbit"], "celery"]]
