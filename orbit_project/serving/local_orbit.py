"""A relay's link to Orbit inside the server. It calls the domain directly, instead of over HTTP."""

import math
import time
from abc import abstractmethod
from collections.abc import Sequence
from functools import partial
from typing import Final

from tasks_app.contract.outbox.orbit import Orbit
from tasks_app.contract.outbox.pruning import Release
from tasks_app.contract.outbox.rows import Answer, Row, Sender, Status, Unsendable, body_of, queue_of
from tasks_app.domain.audit import Actor
from tasks_app.domain.core.submission.intake import OnAccept
from tasks_app.domain.core.submission.outbox_requests import queue_id_in
from tasks_app.domain.outbox_rows import BODY_DEPTH_MAX, Delivery
from tasks_app.domain.queries import reads
from tasks_app.domain.retention import succeeded_tasks
from tasks_app.domain.tenants.applications import queues_by_name
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.errors import OrbitError
from tasks_app.states import FINAL_STATES
from tasks_app.wire.strict_json import parse_document

CACHE_SECONDS: Final = 10.0  # for the principal and the queues' IDs, which each transaction checks again


class LocalOrbit(Orbit):
    def __init__(self) -> None:
        self._cached: Principal | None = None
        self._expires_at = -math.inf
        self._queue_ids: dict[str, str] = {}

    @abstractmethod
    def _read_principal(self) -> Principal: ...

    @abstractmethod
    def _actor(self, principal: Principal) -> Actor: ...

    def _on_accept(self, rows: Sequence[Row]) -> OnAccept | None:
        return None

    def _principal(self) -> Principal:
        if self._cached is None or time.monotonic() >= self._expires_at:
            self._cached = self._read_principal()
            self._queue_ids = queues_by_name(self._cached.namespace_id)
            self._expires_at = time.monotonic() + CACHE_SECONDS
        return self._cached

    def _request(self, sender: Sender, rows: Sequence[Row]) -> list[Answer]:
        principal = self._principal()
        try:
            body = body_of(sender, rows, partial(queue_id_in, principal, self._queue_ids))
            document = parse_document(body, depth_max=BODY_DEPTH_MAX)
            actor, on_accept = self._actor(principal), self._on_accept(rows)
            answers = Delivery(principal, actor, document, reread=self._read_principal, on_accept=on_accept).answers()
        except OrbitError as error:
            self._read_principal()  # If it has become invalid, no row is at fault.
            raise Unsendable(error.code, error.message) from error
        if not any(answer.status == Status.DONE for answer in answers):
            self._read_principal()  # The rows of a revoked credential are only told to wait.
        return [self._reconsidered(row, answer) for row, answer in zip(rows, answers, strict=True)]

    def _reconsidered(self, row: Row, answer: Answer) -> Answer:
        """Take back a refusal if the queue was only just deleted."""
        if row.request is None:
            return answer
        # The queue's ID was cached before the delivery, so the queue was deleted in between.
        if answer.queue_is_deleted and queue_of(row.request) in self._queue_ids:
            self._expires_at = -math.inf
            return Answer(Status.WAITING)  # The next round creates the queue again.
        return answer

    def has_ended(self, task_id: str) -> bool:
        # A missing task may have been lost in a restore, and `orbit_recover` then needs its entry.
        task = reads.find(self._read_principal(), task_id)
        return task is not None and task.state in FINAL_STATES

    def release(self, keys: Sequence[str]) -> Release:
        """Return the keys whose tasks retention has deleted, so that their entries can go too."""
        return succeeded_tasks.release_generated_keys(self._read_principal(), keys)
