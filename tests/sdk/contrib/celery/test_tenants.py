"""Celery tasks in a project with the option CURRENT_TENANT."""

from contextlib import ExitStack

import pytest

from tests.support.programs import program_source
from tests.support.sdk import celery_senders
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
