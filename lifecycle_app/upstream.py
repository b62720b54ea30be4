"""The client of the upstream: sends a creation request, and classifies the answer as accepted, refused or unknown.

An *adapter* implements `Upstream`. `prepare` and `lookup` only read. `submit` has the side effect and must never be
repeated, so any ambiguous outcome is UNKNOWN.

Concurrent calls are limited, so that a slow upstream cannot occupy every API thread. A thread that waits for a slot is
occupied too, so it waits only while the upstream is responding quickly.
"""

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from enum import StrEnum
from functools import cache
from typing import Any, Protocol

from django.conf import settings

from lifecycle_app import limits
from lifecycle_app.limits import UPSTREAM_CALLS_MAX
from tasks_app.errors import InvalidArgument, Unavailable, UpstreamFailed
from tasks_app.ids import is_id
from tasks_app.outbound import CallFault, CallResult, call_once
from tasks_app.wire.strict_json import JsonValue, parse_document

Evidence = dict[str, Any]
QUANTITY_DEFAULT = 1


@dataclass(frozen=True)
class Prepared:
    """What `prepare` answered: the JSON object exactly as it was sent, and the usage to charge the requester."""

    text: str
    quantity: int


class SubmitResult(StrEnum):
    ACCEPTED = "ACCEPTED"
    REFUSED = "REFUSED"
    UNKNOWN = "UNKNOWN"


@dataclass(frozen=True)
class SubmitOutcome:
    result: SubmitResult
    evidence: Evidence  # request, duration, response excerpt; no secrets


@dataclass(frozen=True)
class LookupResult:
    """`operation_id` is the generation that the upstream reported, if any. It may be an earlier one."""

    found: bool
    evidence: Evidence
    operation_id: str | None = None

    def is_other_generation(self, operation_id: str) -> bool:
        return self.found and self.operation_id is not None and self.operation_id != operation_id


class Upstream(Protocol):
    def prepare(self, gid: int) -> Prepared:
        """Fetches what `submit` needs for the gid. Raises UpstreamFailed with the upstream's answer in `details`."""

    def submit(self, prepared: Prepared, *, gid: int, operation_id: str) -> SubmitOutcome:
        """Asks the upstream to download the gid. It is called once for each generation."""

    def lookup(self, gid: int) -> LookupResult:
        """Asks whether the upstream has a submission of the gid. Raises UpstreamFailed if it cannot say."""


@dataclass(frozen=True)
class HttpUpstream:
    url: str
    timeout_ms: int
    token: str | None = field(default=None, repr=False)

    def prepare(self, gid: int) -> Prepared:
        request = f"GET /galleries/{gid}"
        answer = self._call(request)
        document = _document_about(gid, "prepare", request, answer)
        size = document.members().get("size")
        if size is None or size.kind == "null":
            return Prepared(document.raw, QUANTITY_DEFAULT)
        # The length is checked first, because `int` raises for a very long string of digits.
        is_integer = size.raw.isdigit() and len(size.raw) <= len(str(limits.QUANTITY_MAX))
        if not is_integer or int(size.raw) > limits.QUANTITY_MAX:
            fault = f"the size that the upstream returned is not an integer from 0 to {limits.QUANTITY_MAX}"
            raise _failed("prepare", fault, evidence_of(request, answer))
        return Prepared(document.raw, int(size.raw))

    def submit(self, prepared: Prepared, *, gid: int, operation_id: str) -> SubmitOutcome:
        request = "POST /submissions"
        # The prepared object is sent back exactly as received, so its numbers are never parsed and serialised.
        content = f'{{"gid":{gid},"operation_id":"{operation_id}","prepared":{prepared.text}}}'.encode()
        answer = self._call(request, content)
        return SubmitOutcome(classify_submit(answer), evidence_of(request, answer))

    def lookup(self, gid: int) -> LookupResult:
        request = f"GET /submissions/{gid}"
        answer = self._call(request)
        if answer.status == 404 and answer.fault is None:
            return LookupResult(False, evidence_of(request, answer))
        document = _document_about(gid, "lookup", request, answer)
        id_member = document.members().get("operation_id")
        operation_id = (
            id_member.text if id_member is not None and id_member.kind == "string" and is_id(id_member.text) else None
        )
        return LookupResult(True, evidence_of(request, answer), operation_id)

    def _call(self, request: str, content: bytes | None = None) -> CallResult:
        method, path = request.split(" ")
        url, bytes_max = self.url.rstrip("/") + path, limits.UPSTREAM_ANSWER_BYTES_MAX
        return call_once(
            method, url, timeout_ms=self.timeout_ms, body_bytes_max=bytes_max, token=self.token, content=content
        )


def configured_upstream() -> Upstream | None:
    orbit = settings.ORBIT
    if orbit.upstream_url is None:
        return None
    return HttpUpstream(orbit.upstream_url, orbit.upstream_timeout_ms, orbit.upstream_token)


def classify_submit(answer: CallResult) -> SubmitResult:
    if answer.status in range(400, 500):
        # the status code is enough to establish a rejection, even if the body is unreadable
        return SubmitResult.REFUSED
    if answer.status in (200, 201) and _object_of(answer) is not None:
        return SubmitResult.ACCEPTED
    return SubmitResult.UNKNOWN


def evidence_of(request: str, answer: CallResult) -> Evidence:
    evidence: Evidence = {"request": request, "elapsed_ms": answer.elapsed_ms}
    if answer.status is not None:
        evidence["status"] = answer.status
    if answer.body:
        evidence["answer"] = excerpt(answer.body)
    if answer.fault is not None:
        evidence["fault"] = answer.fault.value
    return evidence


def excerpt(body: bytes) -> str:
    # A character takes at most four bytes in UTF-8.
    text = body[: 4 * limits.UPSTREAM_EXCERPT_LENGTH_MAX].decode("utf-8", errors="replace")
    return "".join(c if c.isprintable() else " " for c in text)[: limits.UPSTREAM_EXCERPT_LENGTH_MAX]


def _object_of(answer: CallResult) -> JsonValue | None:
    if answer.fault is not None:
        return None
    try:
        document = parse_document(answer.body)
    except InvalidArgument:
        return None
    return document if document.kind == "object" else None


def _document_about(gid: int, step: str, request: str, answer: CallResult) -> JsonValue:
    document = _object_of(answer) if answer.status == 200 else None
    if document is None:
        raise _failed(step, _why_no_document(answer), evidence_of(request, answer))
    gid_member = document.members().get("gid")
    if gid_member is not None and gid_member.kind != "null" and gid_member.raw not in (str(gid), f'"{gid}"'):
        # A response for another gid, perhaps from a cache, must not lead to a side effect.
        raise _failed(step, "the upstream's response is for a different gid", evidence_of(request, answer))
    return document


def _why_no_document(answer: CallResult) -> str:
    if answer.fault is CallFault.NOT_CONNECTED:
        return "Orbit cannot connect to the upstream"
    if answer.fault:
        return "the upstream did not send a complete response"
    if answer.status != 200:
        return f"the upstream responded with status {answer.status}"
    return "the upstream's response is not valid"


def refusal(outcome: SubmitOutcome) -> UpstreamFailed:
    return _failed("submit", "the upstream refused the submission", outcome.evidence)


def _failed(step: str, reason: str, evidence: Evidence) -> UpstreamFailed:
    return UpstreamFailed(f"{step}: {reason}", details=[{"field": "", "reason": reason, "step": step, **evidence}])


class UpstreamLimiter:
    """Limits the concurrent calls to `slots`. A further call waits for a slot, unless the upstream is slow.

    The upstream counts as slow while any call has been open for longer than `slow_seconds`.
    """

    def __init__(self, slots: int, *, slow_seconds: float = 1.0, wait_seconds_max: float = 2.0) -> None:
        self._slots = slots
        self._slow_seconds = slow_seconds
        self._wait_seconds_max = wait_seconds_max
        self._freed = threading.Condition()
        self._started_at: dict[object, float] = {}

    @contextmanager
    def slot(self) -> Iterator[None]:
        call = object()
        with self._freed:
            self._wait_for_slot()
            self._started_at[call] = time.monotonic()
        try:
            yield
        finally:
            with self._freed:
                del self._started_at[call]
                self._freed.notify()

    def _wait_for_slot(self) -> None:
        deadline = time.monotonic() + self._wait_seconds_max
        while len(self._started_at) >= self._slots:
            slow_at = min(self._started_at.values()) + self._slow_seconds
            timeout = min(deadline, slow_at) - time.monotonic()
            if timeout <= 0:
                raise Unavailable("too many operations are waiting for the upstream; nothing was submitted")
            self._freed.wait(timeout)


@cache
def upstream_limiter() -> UpstreamLimiter:
    return UpstreamLimiter(min(UPSTREAM_CALLS_MAX, max(1, settings.ORBIT.api_pool // 2)))
