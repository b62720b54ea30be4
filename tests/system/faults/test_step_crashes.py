"""kill -9 of the node at every commit of a step, a wait, a signal and the last child.

The effect of a step that must not run twice happens once; the task ends, or is UNKNOWN and names its open step; the
parent does not wait for ever.
"""

import time
from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import Any

import httpx2
import pytest

from orbit_sdk import Context, RetryPolicy, Worker
from tests.support.api import Answer, Api
from tests.support.fixtures import Site, make_site
from tests.support.serving.crashing_node import RETRY, Mortal
from tests.support.waiting import eventually
from tests.system.faults.auditor import Database, audit

pytestmark = [pytest.mark.each_engine, pytest.mark.processes, pytest.mark.slow]

SECONDS = 60.0
BOUNDARIES = ("before_commit", "committed")
MAIN_POINT = ("step.before_commit", 2)  # The card is charged, but the step is not recorded.
POINTS = [
    *((f"step.{boundary}", passing) for passing in (1, 2) for boundary in BOUNDARIES),  # BEGUN, DONE
    *((f"{verb}.{boundary}", 1) for verb in ("finish", "signal", "children") for boundary in BOUNDARIES),
]


@pytest.fixture(scope="module")
def site() -> Iterator[Site]:
    with make_site() as made:
        yield made


def until_answered(node: Mortal, call: Callable[[], Answer]) -> Answer:
    """The same request again until it is answered, with the node brought back as often as it dies."""
    deadline = time.monotonic() + SECONDS
    while time.monotonic() < deadline:
        try:
            answer = call()
        except httpx2.HTTPError:
            node.revive()
            continue
        if answer.status != 503:
            return answer
    raise AssertionError(f"no definite answer within {SECONDS} s")


@pytest.mark.parametrize(
    ("point", "passing"), [pytest.param(*one, marks=[pytest.mark.smoke] if one == MAIN_POINT else []) for one in POINTS]
)
def test_a_kill_at_a_commit_charges_nobody_twice_and_leaves_nobody_waiting(
    site: Site, point: str, passing: int
) -> None:
    node = Mortal(site, [f"{point}:kill:{passing}"])
    charged: list[int] = []
    with Api(node.server.url, site.aged.token) as api:
        queue_id = until_answered(node, lambda: api.post("/v1/queues", {"name": f"{point} {passing}"})).data["queue"][
            "queue_id"
        ]
        worker = Worker(node.server.url, site.aged.token, queues=[queue_id], concurrency=4, drain_timeout=10)

        @worker.handler("order", steps=True)
        def order(ctx: Context, payload: Any) -> Any:
            ctx.using(once=True).step("charge", charged.append, payload)
            # A node may take longer to come back than a lease lives.
            retry = RetryPolicy.safe(20, initial_backoff_ms=0)
            children = [ctx.child("child", number, retry=retry) for number in range(2)]
            return [*ctx.gather(children), ctx.wait_for("approved", timeout=timedelta(hours=1))]

        @worker.handler("child")
        def child(ctx: Context, payload: Any) -> Any:
            if point.startswith("children"):  # Children that had ended already would leave nothing to wait for.
                waits = f"SELECT 1 FROM orbit_attempt WHERE task_id = '{ctx.task.parent_task_id}' AND state = 'WAITING'"
                with Database(site.database_url) as database:
                    eventually(lambda: database.rows(waits))
            return payload

        body = {"queue_id": queue_id, "handler": "order", "handler_version": "v1", "payload_version": "v1",
                "payload": 1, "retry": RETRY}  # fmt: skip
        key = f"{point}-{passing}"
        with worker:
            task_id = until_answered(node, lambda: api.post("/v1/tasks", body, key=key)).data["receipt"]["task_id"]
            path = f"/v1/tasks/{task_id}"
            signal = {"name": "approved", "payload": "yes"}
            until_answered(node, lambda: api.post(f"{path}:signal", signal, key=key)).expect(200)
            task = _end(node, api, path, charged)
    assert (task["state"], task["result"]) == ("SUCCEEDED", [0, 1, "yes"])
    assert charged == [1]
    assert node.armed is None, f"{point} was not passed {passing} times"
    assert node.server.stop() == 0
    with Database(site.database_url) as database:
        assert audit(database, []) == []


def _end(node: Mortal, api: Api, path: str, charged: list[int]) -> dict[str, Any]:
    """The ended task. Where nobody knows whether the card was charged, whoever looks into the books says so."""
    deadline = time.monotonic() + SECONDS
    while time.monotonic() < deadline:
        task = dict(until_answered(node, lambda: api.get(f"{path}?wait_ms=500")).expect(200).data["task"])
        if task["state"] == "UNKNOWN":
            assert task["error"]["details"]["step"] == "charge"
            happened = {"decision": "CONTINUE", "step": {"name": "charge"}} if charged else {"decision": "RETRY"}
            api.post(f"{path}:reconcile", {"revision": task["revision"], "reason": "the books say so", **happened})
        elif task["state"] in ("SUCCEEDED", "FAILED", "CANCELED", "EXPIRED"):
            return task
    raise AssertionError(f"still {task['state']}: {task.get('waiting')}")
