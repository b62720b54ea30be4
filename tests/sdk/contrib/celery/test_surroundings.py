"""Sending works beside other threads, tenants, apps and test tools, or says why it cannot."""

from contextlib import ExitStack

import pytest

from tests.support.programs import program_source
from tests.support.sdk import celery_senders
from tests.support.sdk.celery_project import celery_project

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.timeout(300)]
TASKS = program_source(__file__, "surroundings_tasks")
SETTINGS = 'CELERY_BROKER_TRANSPORT_OPTIONS = {"tenant_headers": ["shop"]}\n'


@pytest.fixture(scope="module")
def web(tmp_path_factory):
    with ExitStack() as stack:
        folder = tmp_path_factory.mktemp("surroundings")
        yield celery_project(folder, stack, tasks=celery_senders.TASKS + TASKS, settings=SETTINGS).web()


@pytest.mark.smoke
@pytest.mark.parametrize("acquire", ["producer_or_acquire", "connection_or_acquire", "events.default_dispatcher"])
def test_a_sender_never_waits_for_celerys_pools(web, acquire):
    assert web(f"while_holding(app.{acquire}, lambda: len(sent(group([echo.s(1)]).delay()[0])))") == 1


def test_another_broker_keeps_its_limit(web):
    pool = "Celery(broker='memory://', set_as_current=False).pool"

    assert "LimitExceeded" in web(f"while_holding({pool}.acquire, list)")["raised"]


@pytest.mark.smoke
@pytest.mark.parametrize("task", ["rebuild", "reindex"])
@pytest.mark.parametrize("header", ["_schema_name", "shop"])
def test_only_calls_of_one_tenant_share_a_unique_key(web, task, header):
    first, again, other = web(f"[key({task}, {header}=one, traceparent=n) for n, one in enumerate('aab')]")

    assert first == again != other


def test_a_call_without_a_tenant_keeps_the_key_of_earlier_releases(web):
    assert web("key(rebuild, baggage='a'), key(reindex)") == ["args:3d6a916e86efba9105154ea95dda8d8d", "index"]


@pytest.mark.parametrize(
    ("given", "code", "words"),
    [
        ("result_backend='orbit://'", "E010", "django-db"),
        ("broker_transport_options={'tenant_headers': 'shop'}", "E007", "list of header names"),
        ("worker_pool='gevent'", "W002", "threads"),
        ("django={'CHANNEL_LAYERS': {'default': {'CONFIG': {'hosts': ['orbit://']}}}}", "W008", "CHANNEL_LAYERS"),
        ("ONCE={'settings': {'url': 'orbit://'}}", "W008", "ONCE"),
    ],
)
def test_a_check_names_the_fix(web, given, code, words):
    [(found, is_error, text)] = web(f"check({given})")

    assert (found, is_error) == (code, code.startswith("E"))
    assert words in text


@pytest.mark.parametrize("given", ["broker_pool_limit=0", "django={'LAZY': [SimpleLazyObject(counts)]}"])
def test_checks_accept(web, given):
    assert web(f"check({given})") == []


def test_a_call_refuses_the_broker_as_result_backend(web):
    call = "Celery(broker='orbit://', backend='orbit://', set_as_current=False).send_task('one', task_id='refused')"

    assert "Set result_backend" in web(call)["raised"]
    assert web("sent('refused')") == []


@pytest.mark.parametrize(
    ("broker", "words", "keys"), [("orbit://", "'second'", ["own"]), ("memory://", "'second' (which sends", [])]
)
def test_a_second_app_is_reported_and_keeps_its_options(web, broker, words, keys):
    *warnings, found = web(f"with_second_app({broker!r})")

    assert [words in text and "CELERY_APP" in text for text in warnings] == [True, True]
    assert found == keys


def test_adopting_the_tasks_of_other_apps_warns_of_no_duplicates(web):
    assert web("warnings_of_adoption()") == []


@pytest.mark.each_engine
def test_async_code_that_is_locked_out_by_its_test_case_gets_advice(web):
    if web("connection.vendor") != "sqlite":
        pytest.skip("Only SQLite has a single writer.")

    assert "sync_to_async()" in web("report_of(TestCase, send_in_loop_while_writing)")


@pytest.mark.each_engine
@pytest.mark.parametrize("call", ["echo.delay(1)", "atomically(echo.s(1).delay)", "in_loop(echo.s(1).delay)"])
def test_a_missing_table_names_migrate(web, call):
    assert "Run `manage.py migrate`" in web(f"without_table(lambda: {call})")


@pytest.mark.parametrize(
    ("base", "call", "words"),
    [
        ("SimpleTestCase", "echo.delay(1)", "subclass TestCase"),
        ("TestCase", "echo.delay(1).get()", "task_always_eager"),
        ("TestCase", "list(group([echo.s(1)]).delay().iter_native())", "task_always_eager"),
        ("TestCase", "start_worker(app, perform_ping_check=False).__enter__()", "Unsupported: Orbit does not"),
    ],
)
def test_a_projects_test_fails_with_advice(web, base, call, words):
    assert words in web(f"report_of({base}, lambda: {call})")
