"""Runs `examples/recipes/tenants` with two tenants whose calls have equal arguments.

`tests/sdk/contrib/django/defining/test_tenants.py` tries each kind of key on its own.
"""

from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection

import pytest

from tests.support.programs import program_source

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.postgresql_only("is what the guides address")]

TENANTS = ("acme", "globex")


@pytest.fixture(scope="module")
def shop(start_recipe):
    files = {f"shop/{name}.py": program_source(__file__, f"tenants_{name}") for name in ("models", "tasks", "views")}
    files["settings.py"] = program_source(__file__, "tenants_settings")
    return start_recipe("tenants", after=files)


def post(shop, tenant, path):
    """Send a request to the test's web server, with the tenant's host name. Return the response's text."""
    connection = HTTPConnection(shop.url.removeprefix("http://"), timeout=60)
    try:
        connection.request("POST", path, headers={"Host": f"{tenant}.shop.test"})
        response = connection.getresponse()
        assert response.status == 200
        return response.read().decode()
    finally:
        connection.close()


def runs(shop, *ways):
    """Return the recorded runs of these kinds, each as `WAY TENANT`."""
    path = shop.folder / "runs.txt"
    lines = path.read_text().splitlines() if path.exists() else []
    return sorted(line for line in lines if line.partition(" ")[0] in ways)


def wait_for_both_tenants(shop, *ways):
    expected = sorted(f"{way} {tenant}" for way in ways for tenant in TENANTS)
    shop.wait_until(lambda: set(expected) <= set(runs(shop, *ways)))
    assert set(runs(shop, *ways)) == set(expected)


def printed(shop, text):
    return sum(log.read_text().count(text) for log in shop.folder.glob("orbit-*.log"))


def results(tenant, task):
    """Return an expression for the results of a tenant's task."""
    return f"shop.tasks.{task}.get_backend().find_results(tag='tenant:{tenant}', task=shop.tasks.{task})"


def test_double_clicks_of_two_tenants_run_once_for_each_across_a_deploy(shop):
    with ThreadPoolExecutor(4) as clicks:
        list(clicks.map(lambda tenant: post(shop, tenant, "/change/"), TENANTS * 2))

    shop.deploy()
    for tenant in TENANTS:
        post(shop, tenant, "/approve/")

    wait_for_both_tenants(shop, "child", "grandchild")
    for tenant in TENANTS:
        shop.wait_until(f"all(result.is_finished for result in {results(tenant, 'reindex')})")
        assert printed(shop, f"indexing order 7 of {tenant}") == 1
    assert len(runs(shop, "child", "grandchild")) == 4


def test_tasks_with_equal_keys_run_at_the_same_time(shop):
    for tenant in TENANTS:
        post(shop, tenant, "/meet/")

    wait_for_both_tenants(shop, "meet")


def test_a_task_has_its_tenant_however_it_comes_about(shop):
    for tenant in TENANTS:
        post(shop, tenant, "/every-way/")
    wait_for_both_tenants(shop, "on_failure")
    for tenant in TENANTS:
        failed = shop.web(f"{results(tenant, 'fails_once')}[0].id")
        shop.web(f"shop.tasks.note.get_backend().client.replay_task({tenant!r}, {failed!r}).task_id")

    wait_for_both_tenants(shop, "aenqueue", "enqueue_many", "process", "child-of-process", "atomic", "on_commit")
    wait_for_both_tenants(shop, "reconcile", "reconcile-of-step", "pool", "on_settled", "replay", "schedule")


def test_cancel_all_spares_the_other_tenant(shop):
    acme, globex = (post(shop, tenant, "/remind/") for tenant in TENANTS)
    state_of = "shop.tasks.remind.get_result({!r}).metadata['orbit_state']".format
    shop.wait_until(f"{state_of(acme)} == {state_of(globex)} == 'SCHEDULED'")

    post(shop, "acme", "/withdraw/")

    shop.wait_until(f"{state_of(acme)} == 'CANCELED'")
    assert shop.web(state_of(globex)) == "SCHEDULED"


def test_the_case_of_the_host_name_does_not_make_another_tenant(shop):
    result_id = post(shop, "Acme", "/remind/")

    assert "tenant:acme" in shop.web(f"list(shop.tasks.remind.get_result({result_id!r}).tags)")


def test_the_nightly_job_runs_for_each_tenant(shop):
    shop.web(f"[shop.models.Tenant.objects.create(subdomain=name).pk for name in {TENANTS}]")

    shop.web("shop.tasks.clean_up_all.enqueue().id")

    shop.wait_until(lambda: all(printed(shop, f"cleaning up for {tenant}") == 1 for tenant in TENANTS))


def test_a_task_runs_in_the_language_of_its_request(shop):
    post(shop, "acme", "/invoice/de/")
    post(shop, "globex", "/invoice/fr/")

    shop.wait_until(lambda: all(printed(shop, f"rendering invoice 9 in {language}") for language in ("de", "fr")))
