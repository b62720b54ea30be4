"""Celery tasks in a project with the option CURRENT_TENANT."""

from contextlib import ExitStack

import pytest

from tests.support.programs import program_source
from tests.support.sdk import celery_senders
from tests.support.sdk.celery_oracle import private_redis
from tests.support.sdk.celery_project import celery_project
from tests.support.sdk.tenants import OPTIONS

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.timeout(300)]
TASKS = celery_senders.TASKS + program_source(__file__, "tenants_tasks")


@pytest.fixture(scope="module")
def process(tmp_path_factory):
    with ExitStack() as stack:
        folder = tmp_path_factory.mktemp("tenants")
        yield celery_project(folder, stack, tasks=TASKS, settings=f"OPTIONS.update({OPTIONS})\n").web()


@pytest.fixture
def web(process):
    assert process("clear()") is None
    assert process("apps.get_model('orbit_celery.Revocation').objects.all().delete() and None") is None
    return process


def seen_after(web, *actions):
    return web(f"seen_after({', '.join(f'lambda: {action}' for action in actions)})")


def test_keys_and_tags_get_the_prefix(web):
    [request] = web("sent(of('acme', keyed.delay))")

    assert request["tags"] == ["tenant:acme", "tenant:acme/order:7"]
    assert [request[f"{kind}_key"] for kind in ("unique", "resource", "fairness")] == [
        f"tenant:acme/{name}" for name in ("index", "printer", "all")
    ]


@pytest.mark.smoke
def test_cancel_all_stops_only_the_task_of_the_active_tenant(web):
    cancel = "of('acme', lambda: task_backends['default'].cancel_all(tag='order:7'))"

    assert seen_after(web, "of_each(keyed.delay)", cancel) == ["globex", "revoked for acme"]


def test_retries_chains_and_chords_run_with_the_tenant(web):
    canvas = "(retried.si() | group(see.si(), see.si()) | see.si())"

    assert seen_after(web, f"of('acme', {canvas}.delay)") == ["acme"] * 5


@pytest.mark.parametrize("call", ["of('acme', charge.delay)", "charge.apply_async(headers={'_schema_name': 'acme'})"])
def test_the_reconcile_function_has_the_tenant(web, call):
    assert seen_after(web, call) == ["charged"]


@pytest.mark.parametrize(
    "revoke",
    [
        "app.control.revoke('order-7')",
        "app.AsyncResult('order-7').revoke()",
        "app.control.revoke_by_stamped_headers({'order': 7})",
        "app.control.purge()",
    ],
)
def test_a_tenant_revokes_only_its_own_tasks(web, revoke):
    send = "(lambda call: (call.stamp(order=7), call.delay()))(see.s().set(task_id='order-7'))"

    seen = seen_after(web, f"of_each(lambda: {send})", send, f"of('acme', lambda: {revoke})")

    assert [one for one in seen if one != "revoked for acme"] == [None, "globex"]


@pytest.mark.parametrize(
    ("tenant", "last"), [("acme", "revoked for acme"), (None, "revoked for acme"), ("globex", "acme")]
)
def test_a_later_step_is_revoked_only_by_its_tenant_or_by_none(web, tenant, last):
    send = "of('acme', (see.si() | see.si().set(task_id='later')).delay)"

    assert seen_after(web, send, f"of({tenant!r}, lambda: app.control.revoke('later'))") == ["acme", last]


def test_a_task_from_before_the_option_runs_and_can_be_revoked(web):
    send = "without_option((see.si() | see.si().set(task_id='later')).delay)"

    assert seen_after(web, send, "of('acme', lambda: app.control.revoke('later'))") == [None, "revoked for None"]


def test_tenants_whose_ids_differ_only_in_case_are_apart(web):
    send = "of('Acme', see.s().set(task_id='one').delay)"

    assert seen_after(web, send, "of('acme', lambda: app.control.revoke('one'))") == ["Acme"]


def test_a_tenant_inspects_only_its_own_tasks(web):
    assert web("inspected_by('acme')") == [["acme"]]


def test_the_calls_in_a_task_s_thread_have_its_tenant(web):
    assert seen_after(web, "of_each(send_from_thread.delay)") == ["acme", "globex"]


@pytest.fixture(scope="module")
def redis_url(tmp_path_factory):
    with private_redis(tmp_path_factory.mktemp("redis")) as url:
        yield url


class TestResults:
    """Redis pushes results to those who wait, and the other backends are polled."""

    @pytest.fixture(autouse=True, params=["django-db", "cache+memory://", "redis"])
    def backend(self, request, web):
        url = request.getfixturevalue("redis_url") if request.param == "redis" else request.param
        assert web(f"use_backend({url!r})") is None
        yield
        assert web("use_backend('django-db')") is None

    def test_only_its_tenant_and_code_without_one_can_read_a_result(self, web):
        celery_id, value = web("finished('acme', report.s())"), "report of acme"

        for read, own, other in [
            ("app.AsyncResult(id).result", value, "None"),
            ("report.AsyncResult(id).state", "SUCCESS", "PENDING"),
            ("app.AsyncResult(id).date_done is None", "False", "True"),
            ("app.AsyncResult(id).exists()", "True", "False"),
            ("app.AsyncResult(id).get(timeout=5)", value, "TimeoutError"),
            ("app.AsyncResult(id).wait(timeout=5)", value, "TimeoutError"),
            ("next(app.AsyncResult(id).collect(timeout=5, intermediate=True))[1]", value, "TimeoutError"),
            ("bool(app.AsyncResult(id).then(str))", "True", "TimeoutError"),
            ("app.backend.get_task_meta(id)['result']", value, "None"),
            ("app.ResultSet([app.AsyncResult(id)]).get(timeout=5)[0]", value, "TimeoutError"),
            ("app.ResultSet([app.AsyncResult(id)]).join(timeout=5)[0]", value, "TimeoutError"),
            ("app.ResultSet([app.AsyncResult(id)]).completed_count()", "1", "0"),
            ("in_event_loop(lambda: app.AsyncResult(id).result)", value, "None"),
        ]:
            if "in_event_loop" in read and web("type(app.backend).__name__") == "DatabaseBackend":
                continue  # Django refuses its queries there.
            assert web(f"read_by_each(lambda id: {read}, {celery_id!r})") == [own, other, own], read

    def test_an_error_is_hidden_also_in_the_later_steps_that_it_fails(self, web):
        failed = "finished('acme', report.s(fails=True) | report.s())"

        seen = web(f"read_by_each(lambda id: app.AsyncResult(id).result, {failed})")

        assert seen == ["error of acme", "None", "error of acme"]

    def test_a_chord_and_a_saved_group_belong_to_their_tenant(self, web):
        body = "finished('acme', chord([report.s(), report.s()], report.s()))"
        saved = "finished('acme', group(report.s()))"

        assert web(f"read_by_each(lambda id: app.AsyncResult(id).state, {body})") == ["SUCCESS", "PENDING", "SUCCESS"]
        assert web(f"read_by_each(lambda id: bool(app.GroupResult.restore(id)), {saved})") == ["True", "False", "True"]
        assert web("[group_after_delete_by(tenant) for tenant in TENANTS]") == [False, True]

    def test_no_tenant_reads_the_result_of_a_task_without_one(self, web):
        seen = web("read_by_each(lambda id: app.AsyncResult(id).result, finished(None, report.s()))")

        assert seen == ["None", "None", "report of None"]

    def test_a_result_from_before_the_option_stays_readable(self, web):
        earlier = "without_option(lambda: finished(None, report.s()))"

        assert web(f"read_by_each(lambda id: app.AsyncResult(id).state, {earlier})") == ["SUCCESS"] * 3

    def test_another_tenant_cannot_change_a_result(self, web):
        for control in (
            "app.AsyncResult(id).forget()",
            "app.AsyncResult(id).revoke()",
            "report.AsyncResult(id).abort()",
            "report.update_state(id, 'PROGRESS')",
        ):
            assert web(f"result_after(lambda id: {control})") == "report of acme", control
            assert web(f"state_of_waiting_task_after(lambda id: {control})") == "PENDING", control

    @pytest.mark.parametrize(("tenant", "in_pool"), [(None, False), ("acme", False), (None, True)])
    def test_a_task_keeps_its_own_result_while_it_activates_another_tenant(self, web, tenant, in_pool):
        visit = f"finished({tenant!r}, visit_tenants.s(finished({tenant!r}, report.s()), {in_pool}))"

        seen = web(f"read_by_each(lambda id: app.AsyncResult(id).result, {visit})")

        assert seen[1:] == ["None", "['PROGRESS', True, 'PENDING']"]

    def test_a_reused_id_belongs_to_its_latest_task(self, web):
        both = "[finished(tenant, report.s().set(task_id='order-8')) for tenant in TENANTS][0]"

        seen = web(f"read_by_each(lambda id: app.AsyncResult(id).result, {both})")

        assert seen == ["None", "report of globex", "report of globex"]

    def test_a_wait_that_precedes_the_task_gets_nothing(self, web):
        assert web("read_while_it_is_sent()") is None

    def test_an_owner_is_kept_as_long_as_its_result(self, web):
        assert web("owners_after_pruning()") == [True, False, True]
