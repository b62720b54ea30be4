"""orbit_namespace: limits shown and set; what waits for a resource key is let in at once."""

from tasks_app.models import AuditEntry, Namespace
from tests.support.in_turn import in_turn
from tests.tasks_app.factories import Tenant, claim_ids, submit
from tests.tasks_app.management.commands import failure, json_output, output


def words(verb: str) -> tuple[str, ...]:
    return "orbit_namespace", verb, "shop", Namespace.objects.get().name


def test_shows_and_sets_limits(tenant: Tenant) -> None:
    members = json_output(*words("show"))
    assert members == {
        "namespace_id": tenant.namespace_id,
        "name": Namespace.objects.get().name,
        "policy": "AGED",
        "resource_limit": 1,
        "weekly_limit": None,
        "max_plans": None,
    }
    assert json_output(*words("set"), "--weekly-limit", "7") == {**members, "weekly_limit": 7}
    assert json_output(*words("set"), "--resource-limit", "2") == {**members, "weekly_limit": 7, "resource_limit": 2}
    assert json_output(*words("set"), "--weekly-limit", "none")["weekly_limit"] is None
    assert json_output(*words("set"), "--max-plans", "5")["max_plans"] == 5
    assert "resource_limit" in output(*words("show"))
    entries = AuditEntry.objects.filter(action="namespace.set")
    assert {entry.actor for entry in entries} == {"orbit_namespace"}
    assert len(entries) == 4


def test_a_raised_limit_lets_waiters_in_at_once(tenant: Tenant) -> None:
    waiting = [submit(tenant, resource_key="k") for _ in range(3)]
    assert claim_ids(tenant, limit=3) == waiting[:1]
    output(*words("set"), "--resource-limit", "3")
    assert claim_ids(tenant, limit=3) == waiting[1:]


@in_turn("arguments", [("--resource-limit", "0"), ("--resource-limit", "10001"), ("--weekly-limit", "x"), ()])
def test_what_breaks_a_rule_is_an_error(tenant: Tenant, arguments: tuple[str, ...]) -> None:
    failure(*words("set"), *arguments)


def test_an_unknown_namespace_is_an_error(tenant: Tenant) -> None:
    assert "no such namespace" in failure("orbit_namespace", "show", "shop", "nothing")
