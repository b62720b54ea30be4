"""Reaches Orbit over HTTP for the relay, and decides whether a failure is that of a row or of this relay.

All relays of a project share the outbox, so one that postpones a row postpones it for the others too. A relay that
cannot reach Orbit therefore leaves its rows due, and pauses instead. Such a failure is an *outage*. A rejected
credential counts as one, because other relays may have a valid one.
"""

import logging
from collections.abc import Sequence
from dataclasses import dataclass

from msgspec import Raw, json

from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.client.queue_lookup import looks_up_queues
from orbit_sdk.client.queue_names import look_up_again
from orbit_sdk.contract.limits import ALIASES_MAX
from orbit_sdk.contract.outbox import rows
from orbit_sdk.contract.outbox.orbit import Orbit
from orbit_sdk.contract.outbox.pruning import Release
from orbit_sdk.contract.outbox.rows import (
    BODY_BYTES_MAX,
    PATH,
    Answer,
    Row,
    Sender,
    Status,
    Unsendable,
    body_of,
    queue_of,
)
from orbit_sdk.contrib.django.defining.submissions import aliases_of
from orbit_sdk.contrib.django.outbox.entries import describe
from orbit_sdk.contrib.django.sharing.pooling import release_pooled_connections
from orbit_sdk.encoding import wire
from orbit_sdk.errors import (
    ApiError,
    FailedPrecondition,
    InvalidArgument,
    InvalidRequest,
    NotFound,
    OrbitError,
    PayloadTooLarge,
    PermissionDenied,
    Unauthenticated,
    UnverifiableResponse,
)

# Until a row has failed this often, an unanswered request counts as an outage, without asking `_answers_probe`.
ATTEMPTS_BEFORE_PROBE = 3
_log = logging.getLogger("orbit_sdk.outbox")
_NO_TASK = "0" * 32  # a well-formed ID that no task has


class RemoteOrbit(Orbit):
    """The base class sends rows with `_request`, and calls `_is_outage` for a row whose status is UNANSWERED."""

    def __init__(self, client: OrbitClient) -> None:
        self._client = client
        self.begin_round()

    def begin_round(self) -> None:
        self.is_unreachable = False
        self.rejection: OrbitError | None = None  # why Orbit has refused a whole request, as for a wrong credential
        self._probe_was_answered: bool | None = None

    def _request(self, sender: Sender, rows: Sequence[Row]) -> list[Answer]:
        release_pooled_connections()
        try:
            answers = _post_rows(self._client, sender, rows)
        except OrbitError as error:
            if _is_caused_by_row(error):
                raise Unsendable(*describe(error)) from error
            return [self._answer_to_failed_request(error)] * len(rows)
        return [self._reconsidered(row, answer) for row, answer in zip(rows, answers, strict=True)]

    def _answer_to_failed_request(self, error: OrbitError) -> Answer:
        code, message = describe(error)
        if rows.is_too_old(code, message):  # The server needs an upgrade before it can take these rows.
            return Answer.of_error(code, message)
        if error.outcome_unknown:
            return Answer(Status.UNANSWERED, code=code, message=message)
        # None means that Orbit has refused the request without suggesting a retry. Other errors get the usual backoff.
        retry_after_ms = error.retry_after_ms if isinstance(error, ApiError) else 0
        if retry_after_ms is None:
            self.rejection = error
        if isinstance(error, Unauthenticated | PermissionDenied):
            self.is_unreachable = True
            return Answer(Status.UNANSWERED, code=code, message=message)
        return Answer(Status.LATER, code=code, message=message, retry_after_ms=retry_after_ms or 0)

    def _reconsidered(self, row: Row, answer: Answer) -> Answer:
        """Replace Orbit's refusal of a call with a better answer, if this process can resolve the cause."""
        if row.request is None:
            return answer
        try:
            # The queue was deleted after its ID was cached. The lookup creates it again, so the row can be retried.
            if answer.queue_is_deleted and look_up_again(self._client, queue_of(row.request)):
                return answer._replace(status=Status.LATER)
        except OrbitError as error:
            return self._answer_to_failed_request(error)
        return answer

    def with_aliases(self, request: str) -> str | None:
        members = json.decode(request, type=dict[str, Raw])  # A later release may have written unknown ones.
        aliases = aliases_of(json.decode(members["handler"], type=str))
        return json.encode({**members, "aliases": aliases[:ALIASES_MAX]}).decode() if aliases else None

    def _is_outage(self, attempts: int) -> bool:
        # A request can also go unanswered because of its content, as when a proxy filters it. If that counted as an
        # outage, the row would stay due and block those behind it. So repeated failures are checked with a probe.
        is_outage = self.rejection is not None or attempts < ATTEMPTS_BEFORE_PROBE or not self._answers_probe()
        self.is_unreachable |= is_outage
        return is_outage

    def _answers_probe(self) -> bool:
        """Return whether Orbit answers a harmless read. It is asked at most once in a round."""
        if self._probe_was_answered is None:
            self._probe_was_answered = True
            try:
                self._client.get_task(_NO_TASK)
            except OrbitError as error:  # NotFound, the expected error, is an answer.
                self._probe_was_answered = not error.outcome_unknown
        return self._probe_was_answered

    def has_ended(self, task_id: str) -> bool:
        """Return whether the task has ended, so that its sensitive arguments may be erased from the outbox."""
        release_pooled_connections()
        try:
            return self._client.get_task(task_id).ended
        except NotFound:  # A restore may have lost the task, and `orbit_recover` then needs the entry.
            return False
        # This relay will never find out, so let it erase the arguments. Orbit has its own copy.
        except PermissionDenied:
            return True
        except OrbitError as error:
            _log.info("Sensitive arguments stay in the outbox, because their task cannot be read: %s", error)
            self.is_unreachable = True
            return False

    def release(self, keys: Sequence[str]) -> Release:
        """Ask which of these idempotency keys' tasks Orbit has deleted, so that their entries can be pruned."""
        release_pooled_connections()
        return self._client.call(wire.post("/v1/outbox:release", {"keys": keys}, _read_release))

    def log(self, level: int, text: str) -> None:
        _log.log(level, "%s", text)


@dataclass(frozen=True)
class _Answer:
    """The fields of `Answer`, as a dataclass with which the response's types are checked."""

    status: Status
    task_id: str = ""
    code: str = ""
    message: str = ""
    retry_after_ms: int = 0
    queue_is_deleted: bool = False


@looks_up_queues
def _post_rows(client: OrbitClient, sender: Sender, rows: Sequence[Row]) -> list[Answer]:
    body = body_of(sender, rows, lambda queue: client.credentials.queue_id(queue, place="task.queue"))
    if len(body) > BODY_BYTES_MAX:
        raise InvalidRequest("", f"the request has {len(body)} bytes; at most {BODY_BYTES_MAX} are allowed")

    def read_answers(response: wire.Answer) -> list[Answer]:
        answers = [Answer(**vars(item)) for item in response.member("answers", list[_Answer])]
        if len(answers) != len(rows):
            raise UnverifiableResponse("data.answers: must have one item for each row")
        for row, answer in zip(rows, answers, strict=True):
            if row.members["kind"] == "CALL" and answer.status == Status.DONE and not answer.task_id:
                raise UnverifiableResponse("data.answers: an accepted call must have a task_id")
        return answers

    request = wire.Request("POST", PATH, headers={"Content-Type": "application/json"}, body=body)
    return client.call(wire.Call(request, read_answers))


def _is_caused_by_row(error: OrbitError) -> bool:
    """Return whether a row is malformed, or needs a new queue although the namespace has reached its limit."""
    if isinstance(error, FailedPrecondition):
        return bool(error.detail("field") == "queues")
    return isinstance(error, InvalidRequest | InvalidArgument | PayloadTooLarge)


def _read_release(answer: wire.Answer) -> Release:
    return Release(answer.member("days", int | None), answer.member("keys", list[str]))
