"""Every action of the admin, and a snapshot of the rows that it may change."""

from collections.abc import Callable
from typing import Any

from django.contrib.auth.models import AnonymousUser
from django.test import RequestFactory

from tasks_app.domain.operators import bulk
from tasks_app.domain.operators.rights import Operator
from tasks_app.ids import new_id
from tasks_app.models import BulkVerb
from tests.tasks_app.admin.world import BOSS, CASES, World, actions
from tests.tasks_app.factories import rows_of, snapshot


def everything() -> dict[str, list[Any]]:
    return snapshot() | {"plans": rows_of("orbit_plan"), "credentials": rows_of("orbit_credential")}


def order_of(name: str) -> Callable[[Operator, World], Any]:
    """What the page of an action has the domain do, without the checks of the page."""

    def order(who: Operator, world: World) -> Any:
        target, (page, action) = CASES[name].make(world), actions()[name]
        request = RequestFactory().get("/")
        request.user = AnonymousUser()
        blank = page.build_form(request, action, target=target)
        prefilled = {one.name: one.value() for one in blank if one.field.required and one.value()}
        data = {**prefilled, "seen": action.seen(target), "key": new_id(1), **CASES[name].entered}
        form = page.build_form(request, action, data=data, target=target)
        assert form.is_valid(), form.errors
        return action.run(who, target, form.cleaned_data)

    return order


def confirm_bulk(who: Operator, world: World, action: BulkVerb = BulkVerb.REPLAY) -> str:
    return bulk.confirm(who, action, {world.failed().task_id: 1}, key=new_id(1), reason="r")


ORDERS = {name: order_of(name) for name in CASES} | {
    "confirm bulk replay": confirm_bulk,
    "confirm bulk dismissal": lambda who, world: confirm_bulk(who, world, BulkVerb.DISMISS),
    "confirm bulk cancellation": lambda who, world: confirm_bulk(who, world, BulkVerb.CANCEL),
    "confirm bulk run now": lambda who, world: confirm_bulk(who, world, BulkVerb.RUN_NOW),
    "stop bulk": lambda who, world: bulk.stop(who, confirm_bulk(BOSS, world)),
    "resume bulk": lambda who, world: bulk.resume(who, confirm_bulk(BOSS, world)),
    "run bulk": lambda who, world: bulk.run(who, confirm_bulk(BOSS, world), is_over=lambda: False),
}
