"""Reads and writes a task's records, which Orbit stores as steps.

The journal keeps count of the records, so that a limit is reported before the work whose record would exceed it: a
step's function (`room_for_step`), or the children of a gather or the commit of an atomic step (`require_room`).
"""

import secrets
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import contextmanager
from typing import Any, Protocol

from orbit_sdk.contract import record_names
from orbit_sdk.contract.limits import (
    ATOMIC_BEGUN_PREFIX,
    ATOMIC_UNDONE_PREFIX,
    CALLS_PREFIX,
    SIGNAL_PREFIX,
    STEP_OVERRUN_BYTES_MAX,
    STEP_RESULTS_BYTES_MAX,
    STEP_VALUE_BYTES_MAX,
    STEPS_MAX,
)
from orbit_sdk.encoding.jsoncodec import Numbers, encode_text
from orbit_sdk.encoding.values import marked
from orbit_sdk.worker.outcomes import STEP_CHANGED, Cancelled, Fail
from orbit_sdk.worker.workflows import step_codec
from orbit_sdk.worker.workflows.records import Record, RecordValues, size_of
from orbit_sdk.worker.workflows.work import Work

_LIMIT = "STEP_LIMIT"
_TOTAL_RULE = f"the results of a task's steps must not exceed {STEP_RESULTS_BYTES_MAX} bytes in total"
_RESULT_LEVEL = 4  # How deeply a result is nested in the message `step`: {"items": [{"result": …}]}


class ReportStep(Protocol):
    def __call__(
        self, name: str, event: str, text: str | None, wait: str | None = None, /, *, is_atomic: bool = False
    ) -> Future[None]:
        """Report a step's event. The future resolves on commit, or raises the attempt's error.

        `text` is JSON: the result for DONE, and the declaration of a reconcile function for BEGUN.
        """


class Journal:
    def __init__(self, recorded: Mapping[str, Record], report: ReportStep, numbers: Numbers) -> None:
        self._records = dict(recorded)
        self.done = RecordValues(self._records, numbers)
        # Earlier attempts have left records and this one has added none, so it may still be repeating their path.
        self.is_resuming = bool(recorded)
        self._report = report
        self._has_atomic_record = False
        self.atomic_names: set[str] = set()  # the steps that run in a transaction
        self._last_number = max((record.number for record in recorded.values()), default=0)
        self._lock = threading.Lock()
        # The records that count against the limits, including those on their way to Orbit and those of running steps.
        self._sizes = {name: size_of(record.text) for name, record in recorded.items() if self._counts(name)}
        self._bytes = sum(self._sizes.values())
        self._sizes = {name: size for name, size in self._sizes.items() if not name.startswith(CALLS_PREFIX)}

    def _counts(self, name: str) -> bool:
        """Signals do not count. Nor do the outcomes of a gather's children, which Orbit drops to make room."""
        gather = record_names.gather_of_outcomes(name)
        return not name.startswith(SIGNAL_PREFIX) and not (gather is not None and self.done.is_gather(gather))

    def record(self, name: str, result: Any, wait: step_codec.WaitKind | None = None) -> Work:
        """Write a record and wait for its commit. Return the result as later attempts will see it."""
        text = _encoded(result)
        data = text.encode()
        try:
            yield self._write(name, text, size_of(data), wait)
        except Fail:
            self._uncount(name)
            raise
        self.is_resuming = False
        with self._lock:
            self._last_number += 1
            self._records[name] = Record(self._last_number, data, wait)
        return self.done[name]

    def _write(self, name: str, text: str, size: int, wait: str | None = None) -> Future[None]:
        with self._lock:
            if name.startswith(CALLS_PREFIX):  # Only the size of such a record counts.
                refusal = self._refusal("a call of another task", size=size, steps=0)
                self._bytes += 0 if refusal else size
            else:
                refusal = self._refusal(f"step {name!r}", size=size, steps=0 if name in self._sizes else 1)
                if refusal is None and self._counts(name):
                    self._bytes += size - self._sizes.get(name, 0)
                    self._sizes[name] = size
        if refusal is None:
            return self._report(name, "DONE", text, wait, is_atomic=name in self.atomic_names)
        refused: Future[None] = Future()
        refused.set_exception(refusal)
        return refused

    def _uncount(self, name: str) -> None:
        with self._lock:
            self._bytes -= self._sizes.pop(name, 0)

    def record_if_it_fits(self, name: str, result: object) -> Work:
        """Write a record that the task can do without, unless it exists or would exceed the step limits."""
        if name not in self.done:
            try:
                yield from self.record(name, result)
            except Fail as refusal:
                if refusal.code != _LIMIT:
                    raise

    def record_result(self, name: str, result: Any) -> Work:
        """Record a step's return value. If it looks like a wait's record, a *marker* record says that it is not."""
        if step_codec.needs_result_marker(result) and not self._is_marked_as_result(name):
            yield from self.record(record_names.result_marker_name(name), None)
        return (yield from self.record(name, result))

    def send(self, name: str, value: object) -> Future[None]:
        """Write a record without waiting for it, and without adding it to `done`. Only later attempts read it."""
        text = _encoded(value)
        return self._write(name, text, size_of(text.encode()))

    @contextmanager
    def announcing_commit(self) -> Iterator[None]:
        """Tell Orbit of a transaction whose worker may die before it records the step, in case a cancel follows.

        That is needless once an atomic step has a record, because the task then counts as half done anyway.
        """
        if self._has_atomic_record or any(name in self._records for name in self.atomic_names.copy()):
            self._has_atomic_record = True
            yield
            return
        token = secrets.token_hex(8)
        self.send(ATOMIC_BEGUN_PREFIX + token, {}).result()
        try:
            yield
        except Exception, Cancelled:
            self.send(ATOMIC_UNDONE_PREFIX + token, {}).result()
            raise

    def result_of(self, name: str) -> Any:
        """Return a step's recorded result. Fail if the record belongs to a wait."""
        result = self.done[name]
        if step_codec.is_wait_record(result) and not self._is_marked_as_result(name):
            raise kind_changed(name)
        return result

    def read[T](self, name: str, decode_record: Callable[[object], T]) -> T:
        """Decode one of the SDK's own records, such as a wait. Fail if it is a step's result or of another kind."""
        if self._is_marked_as_result(name):
            raise kind_changed(name)
        try:
            return decode_record(self.done[name])
        except step_codec.WrongFormat as error:
            raise kind_changed(name) from error

    def _is_marked_as_result(self, name: str) -> bool:
        return record_names.result_marker_name(name) in self.done

    def wait_kind(self, name: str) -> str | None:
        return self._records[name].wait

    def first_of(self, names: Iterable[str]) -> str | None:
        """Return the name of the record that has arrived first among these, if any has."""
        recorded = (name for name in names if name in self._records)
        return min(recorded, key=lambda name: self._records[name].number, default=None)

    # -- Limits

    @contextmanager
    def room_for_step(self, name: str) -> Iterator[None]:
        """Keep a place for a step's record while its function runs, or fail before it does."""
        with self._lock:
            if len(self._sizes) >= STEPS_MAX:
                raise _limit_reached(f"step {name!r} did not run", f"a task can have at most {STEPS_MAX} steps")
            if self._bytes >= STEP_RESULTS_BYTES_MAX:
                raise _limit_reached(f"step {name!r} did not run", _TOTAL_RULE)
            self._sizes.setdefault(name, 0)
        try:
            yield
        finally:
            if name not in self._records:
                self._uncount(name)

    def has_room(self, *, size: int, steps: int = 1) -> bool:
        """Whether `steps` more records with `size` bytes in total fit within the limits."""
        return self._refusal("", size=size, steps=steps) is None

    def require_room(self, what: str, *, size: int, steps: int = 1) -> None:
        if refusal := self._refusal(what, size=size, steps=steps):
            raise refusal

    def _refusal(self, what: str, *, size: int, steps: int) -> Fail | None:
        if size > STEP_VALUE_BYTES_MAX:
            rule = f"one record can have at most {STEP_VALUE_BYTES_MAX} bytes, not {size}"
            return Fail(_LIMIT, f"{what} cannot be recorded: {rule}")
        if steps and len(self._sizes) + steps > STEPS_MAX:
            return _limit_reached(f"{what} cannot be recorded", f"a task can have at most {STEPS_MAX} steps")
        if self._bytes + size > STEP_RESULTS_BYTES_MAX + STEP_OVERRUN_BYTES_MAX:
            return _limit_reached(f"{what} cannot be recorded", _TOTAL_RULE)
        return None


def kind_changed(name: str) -> Fail:
    message = f"an earlier attempt recorded {name!r} as a different kind of step: rename the changed step"
    return Fail(STEP_CHANGED, message)


def _limit_reached(problem: str, rule: str) -> Fail:
    return Fail(_LIMIT, f"{problem}: {rule}; continue the work in a new task")


def _encoded(result: object) -> str:
    # `marked` writes Decimals so that they keep their type. It has nothing to do with marker records.
    return encode_text(marked(result), level=_RESULT_LEVEL)
