"""Drives the worker's protocol without a socket."""

import json
from typing import Any

from orbit_sdk.worker.outcomes import Report
from orbit_sdk.worker.session.attempts import Attempt
from orbit_sdk.worker.session.messages import Profile
from orbit_sdk.worker.session.protocol import WorkerProtocol
from tasks_app.states import Policy
from tests.sdk.fake_node import QUEUE, welcome
from tests.support import wire

Message = dict[str, Any]
LEASE_UNTIL = "2999-01-01T00:00:00Z"
TASK = json.loads(wire.offer_of(task_id="t", origin=None))["task"]


class Session:
    """A connected worker with one slot. This class is also the protocol's host."""

    def __init__(self, *, policy: Policy = Policy.AGED, **profile: Any) -> None:
        defaults = {"concurrency": 1, "capacity": 1, "keeps_reserve": True}
        self.protocol = WorkerProtocol(Profile("w", queue_ids=[QUEUE], handlers=[], **defaults | profile), self)
        self.policy = policy
        self.now = 1000.0
        self.executed: list[Attempt] = []
        self.events: list[tuple[str, dict[str, Any]]] = []
        self.resizes: list[tuple[int, int]] = []
        self._offers = 0
        self.connect()

    def execute(self, attempt: Attempt) -> None:
        self.executed.append(attempt)

    def cancel(self, attempt: Attempt, reason: str) -> None:
        self.events.append(("cancel", {"reason": reason}))

    def log_event(self, event: str, **fields: Any) -> None:
        self.events.append((event, fields))

    def connect(self, **members: Any) -> None:
        self.protocol.disconnected()
        self.protocol.connected(self.now)
        message = json.loads(welcome(namespace_policy=self.policy))
        self.receive(message | members)

    def receive(self, message: Message) -> None:
        self.protocol.receive(json.dumps(message), self.now)

    def sent(self) -> list[Message]:
        """The messages that are due, which the node must be able to parse. `resize` is recorded and answered."""
        messages = []
        for frame in self.protocol.frames(self.now):
            wire.parse_client_message(frame)
            message = json.loads(frame)
            if message["type"] == "resize":
                self.resizes.append((message["capacity"], message.get("reserve", 0)))
                self.receive({"type": "resized", "re": message["seq"], "capacity": message["capacity"]})
            else:
                messages.append(message)
        return messages

    def offer(self, *, started: bool = False, limited: bool = False, **task: Any) -> dict[str, str]:
        """Offer a task, and return the item that identifies it."""
        self._offers += 1
        item = {"attempt_id": f"{self._offers:032x}", "fencing_token": "1"}
        message: Message = {"type": "offer", **item, "reserved_until": LEASE_UNTIL, "task": TASK | task}
        if started:
            message["started"] = {"lease_until": LEASE_UNTIL}
        if limited:
            message["limited"] = True
        self.receive(message)
        return item

    def answer(self, message: Message, status: str, *, next_status: str = "STARTED", state: str = "SUCCEEDED") -> None:
        items = []
        for item in message["items"]:
            members = {"state": state, "revision": "3", "lease_until": LEASE_UNTIL, "code": "C", "message": "m"}
            reply = {"attempt_id": item["attempt_id"], "status": status, **members}
            if "next" in item and status != "INVALID":
                reply["next"] = {"attempt_id": item["next"]["attempt_id"], "status": next_status, **members}
            items.append(reply)
        kind = {"start": "started", "finish": "finished", "release": "released"}[message["type"]]
        self.receive({"type": kind, "re": message["seq"], "items": items})

    def occupy_slot(self, **task: Any) -> None:
        self.offer(**task)
        (start,) = self.sent()
        self.answer(start, "STARTED")

    def end_handler(self) -> None:
        self.protocol.report(self.executed[-1], Report("SUCCEEDED"))

    def run_short_tasks(self) -> None:
        for _ in range(50):
            self.occupy_slot()
            self.now += 0.002
            self.end_handler()
            (finish,) = self.sent()
            self.answer(finish, "COMMITTED")

    def has_run(self, item: dict[str, str]) -> bool:
        return any(attempt.attempt_id == item["attempt_id"] for attempt in self.executed)
