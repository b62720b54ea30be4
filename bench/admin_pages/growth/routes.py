"""Calls each operation of the OpenAPI document with its example, and then filters and a worker's steps."""

import json
import re
import secrets
from collections.abc import Iterator
from functools import partial
from typing import Any

from django.test import Client

from bench.admin_pages.growth import Case, _tenant
from lifecycle_app.domain import delivery, metering
from lifecycle_app.models import LifecycleTask, StorageNode
from tasks_app.api.description.openapi import EXAMPLES, YOUR_ID
from tasks_app.api.views.docs_views import full_document
from tasks_app.contract.rulings import Report
from tasks_app.databases.transactions import run_transaction
from tasks_app.domain.reports import statistics
from tasks_app.instants import to_datetime
from tasks_app.limits import LIST_SCAN_ROWS
from tasks_app.models import Namespace, Task
from tasks_app.states import UNFINISHED, TaskState
from tests.tasks_app import factories
from tests.tasks_app.factories import Tenant

Json = dict[str, Any]

LEFT_OUT = {
    "get_queue_stats": "Without `state`, it is asked to count the history.",
    "create_operation": "It calls the upstream.",
    "reconcile_operation": "It needs a call to the upstream that has failed.",
}
_OUTCOMES = {
    "reconcile_task": Report.UNKNOWN,
    "reconcile_tasks": Report.UNKNOWN,
    "replay_task": Report.FAILED,
    "dismiss_task": Report.FAILED,
}


def cases() -> Iterator[Case]:
    tenant = _tenant.with_history()
    api = _Api(tenant)
    api.cancel_all()
    for path, operations in full_document()["paths"].items():
        for method, operation in operations.items():
            if operation["operationId"] not in LEFT_OUT:
                yield Case(f"{method.upper()} {path}", _example_call(api, method, path, operation))
    api.cancel_all()
    yield from _filters(api)
    yield from _without_route(tenant)
    yield from _with_backlog(api)


class _Api:
    """Sends requests through Django's middleware, without a network."""

    def __init__(self, tenant: Tenant) -> None:
        self.tenant = tenant
        self._client = Client(headers={"Authorization": f"Bearer {tenant.token}"})

    def send(self, method: str, path: str, body: Json | None = None) -> Json:
        statistics._long_queues.clear()
        headers = {} if path == "/v1/tasks:batch" else {"Idempotency-Key": _unused()}
        text = "" if body is None else json.dumps(body)
        response = self._client.generic(method.upper(), path, text, "application/json", secure=True, headers=headers)
        if response.status_code >= 400:
            raise SystemExit(f"{method} {path} returned {response.status_code}: {response.content.decode()}")
        data: Json = response.json()["data"]
        return data

    def members(self, method: str, path: str, body: Json | None = None) -> list[str]:
        return sorted(self.send(method, path, body))

    def count_items(self, method: str, path: str, body: Json | None = None) -> int:
        return len(self.send(method, path, body)["items"])

    def cancel_all(self) -> None:
        body: Json = {"all": True}
        while cursor := self.send("post", "/v1/tasks:cancel", body)["next_cursor"]:
            body = {"all": True, "cursor": cursor}


def _example_call(api: _Api, method: str, path: str, operation: Json) -> partial[list[str]]:
    """Creates what the operation acts on, and returns its call."""
    name, tenant = operation["operationId"], api.tenant
    values: Json = {"queue_id": tenant.queue_id, "queue_ids": [tenant.queue_id], "alert_id": YOUR_ID}
    values |= {"queue": tenant.queue_id, "name": _unused(), "idempotency_key": None, "requester": "ana"}
    if name == "delete_queue":
        values["queue_id"] = tenant.queue(_unused())
    if "{queue_id}" in path:
        values["revision"] = str(factories.queue_row(values["queue_id"]).revision)
    elif "/plans" in path:
        values |= _new_plan(api, values)
    elif "{gid}" in path:
        complete = LifecycleTask.objects.filter(namespace_id=tenant.namespace_id, status="COMPLETE")
        values["gid"] = complete.order_by("gid").values_list("gid", flat=True)[0]
    else:
        values["task_id"] = _new_task(tenant, _OUTCOMES.get(name))
        values["revision"] = str(factories.row(values["task_id"]).revision)
    example = operation.get("requestBody", {}).get("content", {}).get("application/json", {}).get("example")
    url = re.sub(r"{(\w+)}", lambda match: str(values[match[1]]), path)
    required = [one for one in operation["parameters"] if one["in"] == "query" and one["required"]]
    if required:
        url += "?" + "&".join(f"{one['name']}={one['example']}" for one in required)
    if method == "get":
        api.send(method, url)  # The first read steps over the rows that an earlier run has deleted.
    return partial(api.members, method, url, _filled(example, values))


def _new_task(tenant: Tenant, outcome: Report | None) -> str:
    if outcome is None:
        return factories.submit(tenant, key=_unused(), delay_ms=3_600_000)
    offer = factories.running(tenant, key=_unused())
    factories.finish(offer, outcome, retryable=False)
    return offer.task.task_id


def _new_plan(api: _Api, values: Json) -> Json:
    """Creates a plan with two versions."""
    request = _filled(EXAMPLES["PlanRequest"], values | {"name": _unused()})
    path = f"/v1/plans/{api.send('post', '/v1/plans', request)['plan']['plan_id']}"
    api.send("post", f"{path}/versions", _filled(EXAMPLES["PlanVersionRequest"], values))
    plan = api.send("get", path)["plan"]
    return {"plan_id": plan["plan_id"], "revision": plan["revision"]}


def _filled(example: Any, values: Json) -> Any:
    """Replaces the example's members that are in `values`. None stands for a new random value."""
    if isinstance(example, list):
        return [_filled(item, values) for item in example]
    if not isinstance(example, dict):
        return example
    filled = {name: _filled(value, values) for name, value in example.items()}
    return filled | {name: values[name] or _unused() for name in example.keys() & values.keys()}


def _filters(api: _Api) -> Iterator[Case]:
    """Filters that match finished tasks are left out. They scan, within `LIST_SCAN_ROWS` and `LIST_SECONDS_MAX`."""
    queue_id, tomorrow = api.tenant.queue_id, to_datetime(factories.now() + 86_400 * factories.SECOND)
    for query in (
        "state=READY&state=RUNNING",
        "state=SCHEDULED&handler=echo&priority=7",
        "dead=true&priority=7",
        "handler=absent",
        "fairness_key=absent",
        "resource_key=absent",
        "in_sequence=absent",
        f"parent_task_id={YOUR_ID}",
        f"created_from={tomorrow:%Y-%m-%d}T00:00:00Z",
        "created_to=2020-01-01T00:00:00Z",
    ):
        yield Case(f"GET /v1/tasks?{query}", partial(api.count_items, "get", f"/v1/tasks?{query}"))
    for query in ("requester=absent", "requester=ana&limit=10", "state=UNKNOWN", "state=RESERVED&state=UNKNOWN"):
        yield Case(f"GET /v1/operations?{query}", partial(api.count_items, "get", f"/v1/operations?{query}"))
    rare = LifecycleTask.objects.filter(namespace_id=api.tenant.namespace_id, gid=100)
    rare.update(requester="rare")
    yield Case("Operations of a rare requester", partial(api.count_items, "get", "/v1/operations?requester=rare"))

    unfinished = "&".join(f"state={state}" for state in sorted(UNFINISHED))
    statistics_path = f"/v1/queues/{queue_id}/stats?{unfinished}"
    yield Case("Statistics of unfinished tasks", partial(api.members, "get", statistics_path))
    yield Case("Cancel all, with nothing to do", partial(api.members, "post", "/v1/tasks:cancel", {"all": True}))
    yield Case("Run all now, with nothing to do", partial(api.members, "post", "/v1/tasks:run-now", {"delayed": True}))
    selection = {"queue_id": api.tenant.queue(_unused()), "states": ["CANCELED", "EXPIRED"], "limit": 5}
    yield Case("Replay, with nothing to do", partial(api.count_items, "post", "/v1/tasks:replay", selection))
    api.cancel_all()


def _without_route(tenant: Tenant) -> Iterator[Case]:
    yield Case("A claim without a task", lambda: len(factories.claim_ids(tenant)))
    yield Case(
        "Submit, claim, start and finish", lambda: factories.finish(factories.running(tenant, key=_unused())).answer
    )
    node = StorageNode.objects.filter(namespace_id=tenant.namespace_id)
    before = node.values("connection_id", "last_seen_at", "disconnected_at").get()
    node.update(connection_id=YOUR_ID, last_seen_at=factories.now(), disconnected_at=None)
    count_loads = partial(delivery.unfinished_rows, namespace_id=tenant.namespace_id)
    yield Case("Choosing a storage node", lambda: len(run_transaction(count_loads)))
    node.update(**before)
    Namespace.objects.filter(pk=tenant.namespace_id).update(weekly_limit=10)
    metering.ensure_week(tenant.namespace_id, "ana")
    check_limit = partial(metering.check_weekly_limit, namespace_id=tenant.namespace_id, requester="ana")
    yield Case("Checking a weekly limit", partial(run_transaction, check_limit))


def _with_backlog(api: _Api) -> Iterator[Case]:
    """A backlog that is too long to be read at once, and newer than the history."""
    task_ids = []
    while len(task_ids) <= LIST_SCAN_ROWS:
        delayed = [{"key": _unused(), "delay_ms": 3_600_000} for _ in range(100)]
        task_ids += factories.submit_together(api.tenant, *delayed)
    query = "/v1/tasks?state=SCHEDULED&handler=echo"
    yield Case("List a backlog, without a match", partial(api.count_items, "get", query))
    counting = {"all": True, "dry_run": True}
    yield Case("Count a backlog to cancel", lambda: api.send("post", "/v1/tasks:cancel", counting)["matched"])
    yield Case("Run a backlog now, without a match", partial(api.members, "post", "/v1/tasks:run-now", {}))
    api.cancel_all()
    Task.objects.filter(pk__in=task_ids, state=TaskState.CANCELED)._raw_delete("default")


def _unused() -> str:
    """Returns a name or key that no earlier run has used."""
    return secrets.token_hex(8)
