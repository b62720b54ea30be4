"""The requests that `/docs/` proposes succeed on a real server, with only the changes that the page asks for."""

import re
from typing import Any
from urllib.parse import urlencode

import pytest

from tests.lifecycle_app.site import UpstreamPlay
from tests.support.api import Api
from tests.support.deadlines import expire_leases
from tests.support.worker_sockets import WorkerSocket
from tests.tasks_app.api.openapi_conformance import document


class Reader:
    """Sends the examples in the API's document. `known` has the ids of the reader's own objects."""

    def __init__(self, api: Api) -> None:
        self.api = api
        paths = document()["paths"]
        self.operations = {one["operationId"]: (verb, path, one) for path in paths for verb, one in paths[path].items()}
        self.untried = dict.fromkeys(self.operations)
        self.known: dict[str, Any] = {"alert_id": "1" * 32}

    def send(self, operation_id: str, own: dict[str, Any] | None = None) -> Any:
        verb, path, operation = self.operations[operation_id]
        values = {one["name"]: one["example"] for one in operation["parameters"] if "example" in one}
        values |= self.known | (own or {})
        body = None
        if request := operation.get("requestBody"):
            changes = {name: values[name] for name in re.findall(r"`(\w+)` to", request.get("description", ""))}
            body = changed(request["content"]["application/json"]["example"], changes)
        required = [one["name"] for one in operation["parameters"] if one["in"] == "query" and one["required"]]
        query = "?" + urlencode({name: values[name] for name in required}) if required else ""
        answer = self.api.call(verb, path.format(**values) + query, body, key=values.get("Idempotency-Key"))
        assert answer.status in (200, 201, 202), (operation_id, answer.body)
        self.untried.pop(operation_id, None)
        return answer.data


def changed(value: Any, changes: dict[str, Any]) -> Any:
    if isinstance(value, dict):
        return {name: changes.get(name, changed(inner, changes)) for name, inner in value.items()}
    return [changed(item, changes) for item in value] if isinstance(value, list) else value


def try_tasks(reader: Reader, node: Any) -> None:
    api, queue_id = reader.api, reader.known["queue_id"]
    reader.known["task_id"] = reader.send("submit_task")["task"]["task_id"]
    reader.send("signal_task")
    reader.send("run_task_now", reader.send("get_task")["task"])
    reader.send("cancel_task", reader.send("get_task")["task"])
    assert ["error" in item for item in reader.send("submit_task_batch")["items"]] == [False, False]
    for _ in range(3):
        api.submit(queue_id).expect(201)
    with WorkerSocket(node.websocket_url, node.aged.token) as worker:
        worker.hello([queue_id], capacity=5)
        offers = worker.offers(5)
        worker.start(*offers)
        for offer in offers[2:]:
            worker.finish(offer, "FAILED", error={"code": "BROKEN", "message": "broken"})
        reader.send("drain_worker", reader.send("list_workers")["items"][-1])
    expire_leases(node.site.database_url, queue_id)
    unknown, also_unknown, failed, also_failed, _ = (api.task(offer["task"]["task_id"]) for offer in offers)
    reader.send("reconcile_task", unknown)
    assert reader.send("reconcile_tasks", also_unknown)["resolved"] == [also_unknown["task_id"]]
    reader.send("replay_task", failed)
    reader.send("dismiss_task", also_failed)
    assert ["error" in item for item in reader.send("replay_tasks")["items"]] == [False]


@pytest.mark.processes
def test_the_example_of_every_endpoint_succeeds(start_orbit_server):
    with UpstreamPlay() as upstream:
        node = start_orbit_server(ORBIT_UPSTREAM_URL=upstream.adapter.url)
        with Api(node.url, node.aged.token) as api:
            reader = Reader(api)
            queue = reader.send("create_queue")["queue"]
            reader.known |= {"queue": queue["name"], "queue_id": queue["queue_id"], "queue_ids": [queue["queue_id"]]}
            reader.send("change_queue", queue)
            reader.send("delete_queue", api.make_queue())
            try_tasks(reader, node)

            reader.send("delete_plan", reader.send("set_plan")["plan"])
            reader.send("set_plan")
            reader.send("delete_plan_by_name")
            reader.known["plan_id"] = reader.send("create_plan")["plan"]["plan_id"]
            reader.send("create_plan_version")
            reader.send("activate_plan", reader.send("get_plan")["plan"])

            upstream.will("submit", 7, "drop_after_effect")
            reader.send("reconcile_operation", reader.send("create_operation")["operation"])
            reader.send("add_favorite")

            for operation_id in list(reader.untried):  # These need no particular state.
                reader.send(operation_id)
