"""A client and a worker that survive the death of their node, and write down what they were told."""

import itertools
import json
import os
import time
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path
from typing import Any

import httpx2
from websockets.exceptions import InvalidHandshake, WebSocketException

from tests.support.api import Api
from tests.support.python import PythonProcess
from tests.support.server import ROOT
from tests.support.worker_sockets import WorkerSocket, held
from tests.system.faults.auditor import History

HANDLER = {"handler": "echo", "handler_version": "v1", "payload_version": "v1"}
PATIENCE_SECONDS = 60.0
ANSWER_SECONDS = 300.0  # several faults may follow each other, on a busy machine
BEAT_SECONDS, SILENCE_SECONDS = 3.0, 8.0
Revive = Callable[[], None]  # brings the node back if it is dead


def start_party(module: str, role: str, orders: Any, log: Path) -> PythonProcess:
    """Runs `python -m MODULE ROLE ORDERS`, with the dataclass `orders` as JSON."""
    kept = {name: text for name, text in os.environ.items() if name == "PATH" or name.startswith("ORBIT_TEST_")}
    return PythonProcess(["-m", module, role, json.dumps(asdict(orders))], env=kept, cwd=ROOT, stdout=log, stderr=log)


def task(queue_id: str, number: int, **more: Any) -> dict[str, Any]:
    return {"queue_id": queue_id, **HANDLER, "payload": {"number": number}, **more}


def submit_until_known(api: Api, key: str, body: dict[str, Any], history: History, revive: Revive) -> str | None:
    """Repeats the very same request until its answer is definite; the task's id, None if it was refused."""
    deadline = time.monotonic() + ANSWER_SECONDS
    while time.monotonic() < deadline:
        try:
            answer = api.post("/v1/tasks", body, key=key)
        except httpx2.HTTPError as error:
            _note_unanswered([key], error, history)
            revive()
            continue
        if answer.status in (200, 201):
            task_id = str(answer.data["receipt"]["task_id"])
            history.write("accepted", key=key, task_id=task_id)
            return task_id
        if answer.status >= 500:
            if answer.status != 503:  # "you do not know" as well, but nobody should hear it
                history.write("failed", key=key, status=answer.status, code=answer.code)
            time.sleep(float(answer.headers.get("Retry-After", 0)))
            continue
        history.write("rejected", key=key, code=answer.code)
        return None
    raise AssertionError(f"no definite answer to {key} within {ANSWER_SECONDS} s")


def submit_batch_until_known(
    api: Api, items: list[tuple[str, dict[str, Any]]], history: History, revive: Revive
) -> None:
    """Sends the batch; what is UNKNOWN or NOT_ATTEMPTED is sent again, with the same keys, until all is definite."""
    left = list(items)
    deadline = time.monotonic() + ANSWER_SECONDS
    while left and time.monotonic() < deadline:
        body = {"items": [{"idempotency_key": key, "task": content} for key, content in left]}
        try:
            answer = api.post("/v1/tasks:batch", body)
        except httpx2.HTTPError as error:
            _note_unanswered([key for key, _ in left], error, history)
            revive()
            continue
        if answer.status >= 500:
            if answer.status != 503:
                history.write("failed", key=left[0][0], status=answer.status, code=answer.code)
            continue
        results = answer.expect(200).data["items"]
        again: list[tuple[str, dict[str, Any]]] = []
        for item, result in zip(left, results, strict=True):
            if result["status"] == "ACCEPTED":
                history.write("accepted", key=item[0], task_id=result["receipt"]["task_id"])
            elif result["status"] == "REJECTED":
                history.write("rejected", key=item[0], code=result["error"]["code"])
            else:
                again.append(item)
        left = again
    assert not left, f"no definite answer to {[key for key, _ in left]} within {ANSWER_SECONDS} s"


def _note_unanswered(keys: list[str], error: httpx2.HTTPError, history: History) -> None:
    """A node may still be working on a request that timed out. After any other error, it is dead or never had it."""
    if isinstance(error, httpx2.TimeoutException):
        history.write("abandoned", keys=keys)


class StubbornWorker:
    """Takes offers, starts, writes down, finishes; comes back with its session after every loss of connection.

    `at_once`: it lets claims start what they bring. `in_step`: what is offered together is started together.
    `hands_over`: it has one slot, and each finish starts the next of the tasks that were offered together.
    """

    def __init__(
        self,
        websocket_url: str,
        token: str,
        queue_id: str,
        history: History,
        revive: Revive,
        *,
        patience_seconds: float = PATIENCE_SECONDS,
        at_once: bool = False,
        in_step: bool = False,
        hands_over: bool = False,
        capacity: int = 4,
    ) -> None:
        self.url = websocket_url  # `revive` may name another node
        self._token, self._queue_id = token, queue_id
        self._history, self._revive = history, revive
        self._patience_seconds = patience_seconds
        self._in_step = in_step
        self._hands_over = hands_over
        self._next: dict[str, dict[str, Any]] = {}  # by attempt: the offer that its finish starts
        self._said = {"capacity": capacity, **({"start_on_offer": True} if at_once else {})}
        self._session_id: str | None = None
        self._asked: dict[str, dict[str, Any]] = {}  # to be started, no answer yet
        self._unreported: dict[str, dict[str, Any]] = {}  # started, not yet told COMMITTED, ALREADY or LOST

    def work_until(self, done: Callable[[], bool]) -> None:
        deadline = time.monotonic() + self._patience_seconds
        while not done():
            assert time.monotonic() < deadline, f"work is left after {self._patience_seconds} s"
            try:
                with WorkerSocket(self.url, self._token, timeout=SILENCE_SECONDS) as socket:
                    self._serve(socket, done, deadline)
            except OSError, WebSocketException, InvalidHandshake, AssertionError, LookupError, ValueError:
                # LookupError: an `error` in place of the answer. ValueError: half a message.
                if time.monotonic() > deadline:
                    raise
                self._revive()

    def _serve(self, socket: WorkerSocket, done: Callable[[], bool], deadline: float) -> None:
        resumed = {} if self._session_id is None else {"session_id": self._session_id}
        welcome = socket.hello([self._queue_id], worker_name="stubborn", **self._said, **resumed)
        self._session_id = welcome["session_id"]
        for attempt in welcome["held"]:
            # A reservation whose offer was lost with the connection: hand it back, it will be offered again.
            if attempt["state"] == "RESERVED" and attempt["attempt_id"] not in self._asked:
                socket.release(attempt)
        self._report(socket, list(self._unreported.values()))
        self._run(socket, list(self._asked.values()))
        beat_at = time.monotonic()
        while not done() and time.monotonic() < deadline:
            offers = [message for message in socket.receive_for(0.1) if message["type"] == "offer"]
            if self._hands_over:
                self._next = {ended["attempt_id"]: following for ended, following in itertools.pairwise(offers)}
                offers = offers[:1]
            for some in [offers] if self._in_step else [[one] for one in offers]:
                self._run(socket, some)
            if time.monotonic() >= beat_at:  # a node that is frozen closes nothing
                socket.request("heartbeat")
                beat_at = time.monotonic() + BEAT_SECONDS

    def _run(self, socket: WorkerSocket, offers: list[dict[str, Any]]) -> None:
        """Starts, with one message, what was not started by its claim; then reports all that runs."""
        to_start = [offer for offer in offers if "started" not in offer]
        self._asked |= {offer["attempt_id"]: offer for offer in to_start}
        answers = socket.start(*to_start) if to_start else []
        refused = {answer["attempt_id"] for answer in answers if answer["status"] != "STARTED"}
        running = [offer for offer in offers if offer["attempt_id"] not in refused]
        for offer in running:
            self._begin(offer)
        for offer in to_start:
            del self._asked[offer["attempt_id"]]
        self._report(socket, running)

    def _begin(self, offer: dict[str, Any]) -> None:
        self._history.write("started", attempt_id=offer["attempt_id"], task_id=offer["task"]["task_id"])
        self._unreported[offer["attempt_id"]] = offer

    def _report(self, socket: WorkerSocket, offers: list[dict[str, Any]]) -> None:
        if not offers:
            return
        items = [{**held(one), "outcome": "SUCCEEDED", "result": one["task"]["payload"]} for one in offers]
        for item in items:
            if item["attempt_id"] in self._next:
                item["next"] = held(self._next[item["attempt_id"]])
        started = []
        for answer in socket.request("finish", items=items)["items"]:
            if answer.get("next", {}).get("status") == "STARTED":
                started.append(self._next[answer["attempt_id"]])
                self._begin(started[-1])
            if answer["status"] in ("COMMITTED", "ALREADY"):
                self._history.write("committed", attempt_id=answer["attempt_id"])
            self._unreported.pop(answer["attempt_id"], None)
        self._report(socket, started)
