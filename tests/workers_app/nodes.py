"""A running node and its workers, in the words of the worker tests."""

from __future__ import annotations

import contextlib
import json
import secrets
from collections.abc import Iterator
from typing import Any

from tests.support import engine
from tests.support.api import Api, task_request
from tests.support.databases import connect as connect_to_database
from tests.support.fixtures import RunningOrbit, Site
from tests.support.server import Credentials, ServerProcess
from tests.support.worker_sockets import WorkerSocket, held

Frame = dict[str, Any]

SAFE = {"mode": "SAFE", "max_attempts": 5, "initial_backoff_ms": 0}
ERROR = {"code": "X", "message": "x"}
ANSWERED_BY = {"start": "started", "renew": "renewed", "finish": "finished", "release": "released"}
WITHOUT_MAINTENANCE = ("--roles", "api,workers")


def task_id(offer: Frame) -> str:
    return str(offer["task"]["task_id"])


def item(verb: str, offer: Frame, **more: Any) -> Frame:
    """The usual item of that message for an attempt: a `finish` succeeds."""
    return held(offer) | ({"outcome": "SUCCEEDED"} if verb == "finish" else {}) | more


class Worker(WorkerSocket):
    """A connection to a node, which can get itself work there."""

    def __init__(self, node: Node, token: str) -> None:
        super().__init__(node.running.websocket_url, token)
        self._node = node

    def claim(self, **fields: Any) -> Frame:
        """Submits a task; its offer."""
        self._node.submit(**fields)
        return self.expect("offer")

    def run(self, **fields: Any) -> Frame:
        """Submits a task and starts it, unless it arrives started; its offer."""
        offer = self.claim(**fields)
        assert "started" in offer or self.status("start", offer) == "STARTED"
        return offer

    def complete(self, offer: Frame) -> Frame:
        """Starts what was offered and lets it succeed; the answer to `finish`."""
        assert self.status("start", offer) == "STARTED"
        finished = self.finish(offer)
        assert finished["status"] == "COMMITTED"
        return finished

    def status(self, verb: str, offer: Frame, **more: Any) -> str | None:
        """Sends a message about one attempt; the status of its item, or None if the answer is an error."""
        answer = self.request(verb, items=[item(verb, offer, **more)])
        return None if answer["type"] == "error" else str(answer["items"][0]["status"])

    def assert_closed(self, close_code: int, error_code: str) -> Frame:
        """The server says why and closes; the error message."""
        assert self.closed() == close_code
        (error,) = [message for message in self.inbox if message["type"] == "error"]
        assert error["code"] == error_code
        return error


class Node(contextlib.ExitStack):
    """A running node as one tenant sees it: its API, a queue of the test's own, workers that close with the test."""

    def __init__(self, running: RunningOrbit, tenant: Credentials | None = None, queue_id: str | None = None) -> None:
        super().__init__()
        self.running, self.server = running, running.server
        self.token = (tenant or running.aged).token
        self.api = self.enter_context(Api(running.url, self.token))
        self.queue_id = queue_id or self.queue()

    def queue(self, **settings: Any) -> str:
        return str(self.api.make_queue(**settings)["queue_id"])

    def socket(self, token: str | None = None) -> Worker:
        """A connection that has not said hello."""
        socket = Worker(self, token or self.token)
        self.callback(socket.close)
        return socket

    def worker(self, *queue_ids: str, capacity: int = 4, token: str | None = None, **hello: Any) -> Worker:
        socket = self.socket(token)
        socket.hello(queue_ids or [self.queue_id], capacity=capacity, **hello)
        return socket

    def resume(self, old: Worker, *queue_ids: str, **hello: Any) -> Worker:
        """A new connection that names the session of `old`."""
        return self.worker(*queue_ids, session_id=old.welcome["session_id"], **hello)

    def submit(self, queue_id: str | None = None, **fields: Any) -> str:
        """A new task; its id."""
        return str(self.api.submit(queue_id or self.queue_id, **fields).expect(201).data["task"]["task_id"])

    def submit_many(self, count: int, queue_id: str | None = None, **fields: Any) -> list[str]:
        """In batches; their ids in order."""
        task = task_request(queue_id or self.queue_id, **fields)
        items = [{"idempotency_key": secrets.token_hex(8), "task": task} for _ in range(count)]
        batches = (self.api.post("/v1/tasks:batch", {"items": items[at : at + 32]}) for at in range(0, count, 32))
        return [result["receipt"]["task_id"] for batch in batches for result in batch.expect(200).data["items"]]

    def task(self, offer: Frame) -> Frame:
        return self.api.task(task_id(offer))

    def listed(self, offer: Frame, what: str) -> list[Frame]:
        """The `events` or `steps` of the offered task."""
        return list(self.api.get(f"/v1/tasks/{task_id(offer)}/{what}").expect(200).data["items"])

    def cancel(self, offer: Frame) -> None:
        self.api.post(f"/v1/tasks/{task_id(offer)}:cancel", {"revision": self.task(offer)["revision"]}).expect(200)

    def credential(self, *more: str, actions: str = "workers:connect,workers:consume") -> Credentials:
        """Another credential of the AGED namespace; `more` are further arguments of the command."""
        path = engine.directory() / f"issued-{secrets.token_hex(8)}.json"
        namespace = ("--application", "tests", "--namespace", "aged")
        self.running.command(
            "orbit_credential", "issue", *namespace, "--actions", actions, *more, "--output", str(path)
        )
        return Credentials(path, json.loads(path.read_text()))

    def revoke(self, credential: Credentials) -> None:
        self.running.command("orbit_credential", "revoke", credential.members["credential_id"])

    @contextlib.contextmanager
    def locking(self, table: str, identities: list[str]) -> Iterator[None]:
        """Another transaction holds those rows of `task` or `queue`."""
        with contextlib.closing(connect_to_database(self.running.site.database_url)) as connection:
            cursor = connection.cursor()
            cursor.execute("BEGIN")
            for identity in sorted(identities):
                cursor.execute(f"SELECT 1 FROM orbit_{table} WHERE {table}_id = %s FOR UPDATE", [identity])
            yield


@contextlib.contextmanager
def serving(site: Site, *arguments: str, **settings: str) -> Iterator[RunningOrbit]:
    """Another node on the site's database. Only its workers are its own: other nodes sweep the same rows."""
    with ServerProcess(site.database_url, arguments=arguments, **settings) as server:
        yield RunningOrbit(site, server)
