"""orbit_application: quotas shown and set, `none` lifts one."""

import json
from functools import partial

from tasks_app.models import Application, AuditEntry, Namespace
from tests.support.in_turn import in_turn
from tests.tasks_app.factories import Tenant, claim_one, submit
from tests.tasks_app.management.commands import failure, json_output, output

run, shown, refusal = (partial(how, "orbit_application") for how in (output, json_output, failure))


def test_shows_quotas_and_what_is_held_of_them(tenant: Tenant) -> None:
    submit(tenant)
    submit(tenant)
    claim_one(tenant)
    run("set", "shop", "--max-unfinished", "9")

    members = shown("show", "shop")

    assert members["application_id"] == tenant.application_id
    assert (members["max_unfinished"], members["max_running"], members["start_rate"]) == (9, None, None)
    assert (members["unfinished"], members["running"]) == (2, 1)
    assert members["namespaces"] == [Namespace.objects.get().name]
    said = run("show", "shop")
    assert "9 (2 unfinished now)" in said and "none (1 reserved or running now)" in said


def test_sets_what_is_named_leaves_the_rest_and_none_lifts_a_quota(tenant: Tenant) -> None:
    run("set", "shop", "--max-unfinished", "9", "--max-running", "4", "--start-rate", "10/2s")
    members = shown("set", "shop", "--max-running", "5")
    assert (members["max_unfinished"], members["max_running"]) == (9, 5)
    assert members["start_rate"] == {"starts": 10, "per_ms": 2000}
    assert Application.objects.get().start_level == 10 * 2000 * 1000
    members = shown("set", "shop", "--max-unfinished", "none", "--max-running", "none", "--start-rate", "none")
    assert (members["max_unfinished"], members["max_running"], members["start_rate"]) == (None, None, None)


def test_zero_is_a_limit_and_not_none(tenant: Tenant) -> None:
    assert shown("set", "shop", "--max-running", "0")["max_running"] == 0


def test_a_change_is_audited(tenant: Tenant) -> None:
    run("set", "shop", "--max-running", "4")
    entry = AuditEntry.objects.get(action="application.set", actor="orbit_application")
    assert (entry.object_id, entry.actor_kind) == (tenant.application_id, "COMMAND")
    assert json.loads(entry.data) == {"before": {"max_running": None}, "after": {"max_running": 4}}


@in_turn(
    "arguments",
    [
        ("show", "nobody"),
        ("set", "nobody", "--max-running", "1"),
        ("set", "shop"),
        *(("set", "shop", "--max-running", limit) for limit in ("-1", "some")),
        ("set", "shop", "--max-unfinished", "9007199254740992"),
        *(
            ("set", "shop", "--start-rate", rate)
            for rate in ("0/1000", "1/0", "1", "1000001/1000", "1/0s", "1/32d", "1/2w")
        ),
        (),
    ],
)
def test_refuses_what_it_cannot_do_and_changes_nothing(tenant: Tenant, arguments: tuple[str, ...]) -> None:
    before = Application.objects.values().get()
    refusal(*arguments)
    assert Application.objects.values().get() == before
