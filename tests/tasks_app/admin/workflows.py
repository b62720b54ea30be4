"""Tasks with a history, for the tests of the task page."""

import json
from base64 import b64encode
from collections.abc import Sequence
from datetime import timedelta, timezone
from typing import Any

from tasks_app.contract.rulings import Report
from tasks_app.databases.transactions import run_transaction
from tasks_app.domain.workflows import children
from tasks_app.ids import new_id
from tasks_app.instants import to_datetime
from tasks_app.models import Attempt, Child, Step, Task
from tasks_app.rules.attempt_items import StepEvent
from tests.tasks_app import factories
from tests.tasks_app.admin.world import World, task
from tests.tasks_app.factories import SECOND, finish, now, step, wait


def deadline_record(seconds: int, offset_minutes: int) -> str:
    """What the SDK records for a sleep (offset 0) or a signal wait with a timeout (offset 1)."""
    until = to_datetime(now() + seconds * SECOND).astimezone(timezone(timedelta(minutes=-offset_minutes)))
    return json.dumps({"until": f"{until:%Y-%m-%dT%H:%M:%S.%f}-00:0{offset_minutes}"})


def gather_record(parent_id: str, child_ids: Sequence[str]) -> str:
    return json.dumps(
        {"parent": f"{parent_id} a b c 1", "children": b64encode(bytes.fromhex("".join(child_ids))).decode()}
    )


def awaiting_approval(world: World) -> Task:
    """A workflow that has run two steps and three children, of which one failed, and now waits for a signal."""
    tenant, first = world.tenant, world.started(key="order-4711", payload='{"order": 4711, "amount": "120.00 EUR"}')
    task_id = first.task.task_id
    step(first, "reserve stock", result='{"items": 3}')
    step(first, "charge the card", StepEvent.BEGUN)
    step(first, "charge the card", result='{"payment": "p-7"}')
    parcels = [{**factories.child_of(first), "payload": f'{{"parcel": {number}}}'} for number in range(3)]
    step(first, "gather 1", result=gather_record(task_id, factories.submit_together(tenant, *parcels)))
    running = factories.run_all(tenant, 3)
    wait(first, children=True)
    for offer, report in zip(running, (Report.SUCCEEDED, Report.FAILED, Report.SUCCEEDED), strict=True):
        finish(offer, report)
    run_transaction(lambda tx: children._wake(tx, parent_id=task_id))
    second = world.resumed()
    step(second, "gather 1:ended", result="[]")
    step(second, "approved", result=deadline_record(3600, 1))
    wait(second, "approved", until=now() + 3600 * SECOND)
    return task(task_id)


def add_children(parent: Task, count: int, *, as_chain: bool = False) -> list[str]:
    """Insert succeeded children in bulk. In a chain, each is the parent of the next."""
    columns = {field.attname: getattr(parent, field.attname) for field in Task._meta.fields if not field.generated}
    ended: dict[str, Any] = {"state": "SUCCEEDED", "finished_at": parent.created_at, "attempts": 0, "steps": 0}
    ended |= dict.fromkeys(("attempt_id", "session_id", "lease_until", "started_at", "error", "error_code"))
    child_ids = [new_id(now() + number) for number in range(count)]
    links = dict(zip(child_ids, [parent.pk, *child_ids] if as_chain else [parent.pk] * count, strict=False))
    Task.objects.bulk_create(
        (Task(**columns | ended | {"task_id": one, "parent_task_id": links[one]}) for one in links), batch_size=500
    )
    Child.objects.bulk_create((Child(child_id=one, parent_id=links[one]) for one in links), batch_size=500)
    return child_ids


def with_300_children(world: World) -> tuple[Task, str]:
    """A parent whose newest child failed, and that child's ID."""
    offer = world.started()
    parent = task(offer.task.task_id)
    add_children(parent, 299)
    failed = factories.submit_child(world.tenant, offer)
    finish(factories.run_one(world.tenant), Report.FAILED)
    return parent, failed


def with_long_history(world: World, attempts: int, steps: int) -> Task:
    """A failed task whose last attempt recorded the steps `part 1` to `part N`."""
    failed = world.failed()
    columns = Attempt.objects.filter(task_id=failed.pk).values().get()
    Attempt.objects.bulk_create(
        Attempt(**columns | {"attempt_id": new_id(now()), "number": number, "fencing_token": number})
        for number in range(2, attempts + 1)
    )
    done = {"task_id": failed.pk, "state": "DONE", "attempt": attempts, "done_at": failed.finished_at, "result": "1"}
    Step.objects.bulk_create(
        Step(step_id=new_id(now()), name=f"part {number}", number=number, **done) for number in range(1, steps + 1)
    )
    Task.objects.filter(pk=failed.pk).update(attempts=attempts, max_attempts=attempts, fencing_token=attempts, steps=2)
    return task(failed.pk)
