"""A client and a worker that may be killed or frozen at any moment, each in a process of its own.

What a client asks for follows from the seed and the number of the task, so that whoever comes after a killed one asks
for the same again. What a worker does outside Orbit stands in `Books`.

    python -m tests.system.faults.killable client|worker ORDERS    (JSON, see `Orders`)
"""

import contextlib
import itertools
import json
import random
import sys
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx2

from orbit_sdk import Context, Retry, RetryPolicy, Worker
from tests.support.api import Answer, Api
from tests.support.python import PythonProcess
from tests.system.faults import keyed_load
from tests.system.faults.auditor import CHILDREN, Books, History
from tests.system.faults.parties import HANDLER, start_party, submit_batch_until_known, submit_until_known

BATCH = 32
BURST_PAUSE_SECONDS = 0.5  # at most, between the requests of a client whose `debounced` is 1
CONCURRENCY = 64
FULL_SECONDS = 0.5  # a client's pause when its queue is full
SAFE = {"mode": "SAFE", "max_attempts": 20, "initial_backoff_ms": 50, "max_backoff_ms": 500}
ON_REQUEST = {**SAFE, "mode": "ON_REQUEST"}
RESOURCES = 7
SECRET = "canary-41f7"  # in payloads, results and errors; of no concern to a log
LARGE = SECRET + "x" * 15_000  # a full batch of them is still a body that is taken


@dataclass(frozen=True)
class Orders:
    """What a party must know; `stop` in its folder ends a client."""

    name: str
    seed: int
    urls: Sequence[str]
    token: str
    application_id: str
    queues: dict[str, str]  # name -> id
    folder: str
    concurrency: int = CONCURRENCY  # of a worker
    keyed_queues: Sequence[str] = ()  # the names of the queues in which a client uses fairness keys
    debounced: float = 0.0  # the share of a client's tasks; with 1, it sends few at a time
    unique: float = 0.0  # the share of a client's tasks that are unique instead of any other kind
    bulk_rate: float = 0.0  # tasks per second; such a client sends only full batches of tasks that end at once
    began_at: float = 0.0  # of the run; a bulk client that has fallen behind its rate catches up
    pause: float = 0.0  # seconds at most that a client adds before each request
    on_request: bool = False  # whether all nodes know that retry mode

    @property
    def path(self) -> Path:
        return Path(self.folder) / f"{self.name}.history"

    def start(self, role: str) -> PythonProcess:
        return start_party(__name__, role, self, Path(self.folder) / f"{self.name}.log")


def content(orders: Orders, number: int) -> dict[str, Any]:
    """The task that this client asks for under this number."""
    dice = random.Random(f"{orders.seed} {orders.name} {number}")
    if orders.bulk_rate:
        key = {"fairness_key": "flood"} if "work" in orders.keyed_queues else {}
        return {"queue_id": orders.queues["work"], **HANDLER, "payload": number, "retry": SAFE, **key}
    if dice.random() < orders.unique:
        return {"queue_id": orders.queues["work"], **HANDLER, "payload": number, **keyed_load.unique(dice, SAFE)}
    soon = dice.randrange(1, 2_000)
    refused = {"retry": ON_REQUEST, "payload": {"seconds": 0.5, "refusals": 2}} if orders.on_request else {}
    kinds: list[tuple[int, dict[str, Any]]] = [
        (26, {"retry": SAFE}),
        (12, {"retry": SAFE, "queue_id": orders.queues["brief"]}),
        (12, {"queue_id": orders.queues["brief"], "handler": "once", "payload": {"seconds": 0.005}}),
        (8, {"retry": SAFE, "delay_ms": dice.randrange(1, 4_000)}),
        (8, {"retry": SAFE, "resource_key": f"key {dice.randrange(RESOURCES)}", "handler": "slow", "payload": 0.05}),
        (8, {"retry": SAFE, "queue_id": orders.queues["narrow"], "handler": "slow", "payload": dice.uniform(0, 0.3)}),
        (2, {"retry": SAFE, "expires_in_ms": dice.randrange(500, 5_000)}),
        (2, {"retry": SAFE, "priority": 9, "delay_ms": soon, "expires_in_ms": soon + dice.randrange(1, 800)}),
        (5, {"retry": SAFE, "handler": "slow", "payload": dice.uniform(0, 3)}),
        (1, {"retry": SAFE, "payload": LARGE}),
        (4, {"retry": SAFE, "handler": "order"}),
        (2, {"retry": {**SAFE, "max_attempts": 3}, "handler": "broken"}),
        (int(orders.on_request), {"retry": ON_REQUEST, "handler": "broken"}),
        (6, {"handler": "once"}),
        (4, {"handler": "once", **refused}),
        (4, {"handler": "once", "resource_key": f"key {dice.randrange(RESOURCES)}"}),
    ]
    (chosen,) = dice.choices([more for _, more in kinds], [weight for weight, _ in kinds])
    if dice.random() < orders.debounced:
        chosen = {"retry": SAFE, **keyed_load.debounced(dice)}
    task = {"queue_id": orders.queues["work"], **HANDLER, "payload": number, **chosen}
    if "open" in orders.queues and "queue_id" not in chosen and _goes_to_open_queue(task, number):
        task["queue_id"] = orders.queues["open"]
    return _with_fairness_key(task, orders, number, dice)


def _goes_to_open_queue(task: dict[str, Any], number: int) -> bool:
    """That queue has no limits, so its counts have parts. The tasks of a burst stay together."""
    return bool(task["debounce"]["key"] == "burst 0") if "debounce" in task else number % 3 == 0


def _with_fairness_key(task: dict[str, Any], orders: Orders, number: int, dice: random.Random) -> dict[str, Any]:
    """Any but a brief task may go to the queue with limited keys. In the other queues, keys only share the slots."""
    is_brief = task["queue_id"] == orders.queues["brief"]
    if "limited" in orders.keyed_queues and not is_brief and (key := keyed_load.limited_key(number, dice)):
        if "debounce" not in task and task["handler"] in ("slow", "echo"):  # long enough to overlap, and no longer
            task |= {"handler": "slow", "payload": dice.uniform(0.02, 0.15)}
        return task | {"queue_id": orders.queues["limited"], "fairness_key": key}
    if task["queue_id"] in [orders.queues[name] for name in orders.keyed_queues] and dice.random() < 0.7:
        return task | {"fairness_key": dice.choice(["flood", keyed_load.customer(dice)])}
    return task


class AnyNode(Api):
    """The API of several nodes: one that does not answer is left for the next."""

    def __init__(self, urls: Sequence[str], token: str, *, timeout: float) -> None:
        super().__init__(urls[0], token)
        self._apis = itertools.cycle([Api(url, token, timeout=timeout) for url in urls])  # Threads share it.
        self._chosen = next(self._apis)

    def call(self, *arguments: Any, **more: Any) -> Answer:
        try:
            answer = self._chosen.call(*arguments, **more)
        except httpx2.HTTPError:
            self._chosen = next(self._apis)
            raise
        if answer.status == 503:
            self._chosen = next(self._apis)
        return answer


def client(orders: Orders) -> None:
    """Asks under keys that it has written down before; begins with those whose answer nobody heard."""
    told = History.read([orders.path])
    answered = {entry["key"] for entry in told if entry["event"] in ("accepted", "rejected")}
    asked = [int(key.rpartition("-")[2]) for entry in told if entry["event"] == "asked" for key in entry["keys"]]
    history = History(orders.path)
    dice = random.Random()  # what is asked follows from the number; how, from nothing
    api = AnyNode(orders.urls, orders.token, timeout=15)
    hasty = AnyNode(orders.urls, orders.token, timeout=0.003)

    def item(number: int) -> tuple[str, dict[str, Any]]:
        return f"{orders.name}-{number}", content(orders, number)

    def ask(numbers: Sequence[int]) -> str | None:
        """Until it is answered; the task, if one alone was asked for and accepted."""
        if len(numbers) > 1:
            submit_batch_until_known(api, [item(number) for number in numbers], history, _wait)
            return None
        task_id = submit_until_known(api, *item(numbers[0]), history, _wait)
        if task_id is None:
            time.sleep(FULL_SECONDS)
        return task_id

    def cancel(task_id: str) -> None:
        with contextlib.suppress(httpx2.HTTPError):
            found = api.get(f"/v1/tasks/{task_id}")
            if found.status == 200:
                wish = {"revision": found.data["task"]["revision"], "reason": "changed my mind"}
                answer = api.post(f"/v1/tasks/{task_id}:cancel", wish)
                state = answer.data["task"]["state"] if answer.status == 200 else None
                history.write("canceled", task_id=task_id, status=answer.status, state=state)

    def find_running() -> list[str]:
        with contextlib.suppress(httpx2.HTTPError):
            found = api.get("/v1/tasks?state=RUNNING&limit=50")
            return [task["task_id"] for task in found.data["items"]] if found.status == 200 else []
        return []

    open_ones = [number for number in dict.fromkeys(asked) if f"{orders.name}-{number}" not in answered]
    history.write("abandoned", keys=[item(number)[0] for number in open_ones])  # by the client that was killed
    for first in range(0, len(open_ones), BATCH):
        ask(open_ones[first : first + BATCH])
    following = max(asked, default=0) + 1
    while not (Path(orders.folder) / "stop").exists():
        count = _await_turn(orders, following, dice)
        numbers = range(following, following + count)
        following += count
        _note_asked(dict(map(item, numbers)), history)
        if dice.random() < 0.05:
            history.write("hung up", key=item(numbers[0])[0])
            with contextlib.suppress(httpx2.HTTPError):
                hasty.post("/v1/tasks", item(numbers[0])[1], key=item(numbers[0])[0])
        task_id = ask(numbers)
        if dice.random() < 0.05:
            old = dice.randrange(1, following)
            history.write("repeating", key=item(old)[0])
            if (known := ask([old])) is not None:
                cancel(known)  # an old key again is the same task, which may have ended
        if orders.debounced < 1 and dice.random() < 0.2 and (running := find_running()):
            cancel(dice.choice(running))
        if task_id is None:
            continue
        key, body = item(numbers[0])
        if dice.random() < 0.05:
            cancel(task_id)
        if dice.random() < 0.05:
            with contextlib.suppress(httpx2.HTTPError):
                answer = api.post("/v1/tasks", {**body, "payload_version": "another"}, key=key)
                history.write("reused", key=key, code="ACCEPTED" if answer.status < 300 else answer.code)


def _note_asked(bodies: dict[str, dict[str, Any]], history: History) -> None:
    fairness_keys = {key: body.get("fairness_key") for key, body in bodies.items()}
    unique_keys = {
        key: (body["queue_id"], body["handler"], body["unique_key"])
        for key, body in bodies.items()
        if "unique_key" in body
    }
    history.write("asked", keys=list(bodies), fairness_keys=fairness_keys, unique_keys=unique_keys)


def _await_turn(orders: Orders, following: int, dice: random.Random) -> int:
    """Waits until the client's next request is due, and returns how many tasks it has."""
    if orders.bulk_rate:
        time.sleep(max(0.0, orders.began_at + following / orders.bulk_rate - time.time()))
        return BATCH
    time.sleep(dice.uniform(0, orders.pause))
    if orders.debounced == 1:
        time.sleep(dice.uniform(0, BURST_PAUSE_SECONDS))
        return dice.choice([1, 1, 4])
    return dice.choice([1, 1, 8, BATCH, BATCH])


def _wait() -> None:
    time.sleep(0.1)


def worker(orders: Orders) -> None:
    """Orbit's own worker; what must happen once is written into the books."""
    history, books = History(orders.path), Books(Path(orders.folder))
    made = Worker(
        orders.urls[0],
        orders.token,
        queues=list(orders.queues.values()),
        concurrency=orders.concurrency,
        name=orders.name,
    )

    @contextlib.contextmanager
    def told(ctx: Context) -> Iterator[None]:
        history.write(
            "started", attempt_id=ctx.attempt_id, task_id=ctx.task.task_id, application_id=orders.application_id
        )
        try:
            yield
        finally:
            history.write("ended", attempt_id=ctx.attempt_id)

    def act(ctx: Context, seconds: float = 0.5) -> str:
        """Long enough to be killed or frozen before it and after it."""
        time.sleep(random.uniform(0, seconds))
        books.act(ctx.task.task_id, ctx.attempt)
        time.sleep(random.uniform(0, seconds))
        return SECRET

    @made.handler("echo")
    def echo(ctx: Context, payload: Any) -> Any:
        with told(ctx):
            return payload

    @made.handler("slow")
    def slow(ctx: Context, payload: Any) -> None:
        with told(ctx):
            ctx.wait_cancelled(payload)
            ctx.raise_if_cancelled()

    @made.handler("broken")
    def broken(ctx: Context, payload: Any) -> None:
        with told(ctx):
            raise RuntimeError(f"{SECRET} never works")

    @made.handler("once")
    def once(ctx: Context, payload: Any) -> str:
        with told(ctx):
            if isinstance(payload, dict) and ctx.attempt <= payload.get("refusals", 0):
                raise Retry
            return act(ctx, payload["seconds"]) if isinstance(payload, dict) else act(ctx)

    @made.handler("order", steps=True)
    def order(ctx: Context, payload: Any) -> Any:
        with told(ctx):
            ctx.using(once=True).step("charge", act, ctx)
            ctx.sleep("pause", 1.2)
            retry = RetryPolicy.safe(20, initial_backoff_ms=50)
            return len(ctx.gather([ctx.child("echo", n, retry=retry) for n in range(CHILDREN)], return_exceptions=True))

    made.run(quiet=True)


if __name__ == "__main__":
    {"client": client, "worker": worker}[sys.argv[1]](Orders(**json.loads(sys.argv[2])))
