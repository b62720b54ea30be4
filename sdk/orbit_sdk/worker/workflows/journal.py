"""Reads and writes a task's records, which Orbit stores as steps.

Callers check the limits on their number and size in advance, with `has_room`. Otherwise Orbit could refuse the record
of a gather or an atomic step that has already taken effect.
"""

from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from typing import Any, Protocol

from orbit_sdk.contract.limits import SIGNAL_PREFIX, STEP_RESULTS_BYTES_MAX, STEPS_MAX
from orbit_sdk.encoding.jsoncodec import Numbers, decode, encode, encode_text
from orbit_sdk.encoding.values import marked
from orbit_sdk.worker.outcomes import Fail
from orbit_sdk.worker.workflows import step_codec
from orbit_sdk.worker.workflows.work import Work

STEP_CHANGED = "STEP_CHANGED"
_LIMIT = "STEP_LIMIT"
_RESULT_LEVEL = 4  # How deeply a result is nested in the message `step`: {"items": [{"result": …}]}


class ReportStep(Protocol):
    def __call__(self, name: str, event: str, text: str | None, wait: str | None = None, /) -> Future[None]:
        """Report a step's event. The future resolves on commit, or raises the attempt's error.

        `text` is JSON: the result for DONE, and the declaration of a reconcile function for BEGUN.
        """


class Journal:
    def __init__(self, recorded: Sequence[Mapping[str, Any]], report: ReportStep, numbers: Numbers) -> None:
        self.done: dict[str, Any] = {step["name"]: step.get("result") for step in recorded if step["state"] == "DONE"}
        # The kind of wait, for each record that stores the deadline of one.
        self.wait_kinds: dict[str, str] = {step["name"]: step["wait"] for step in recorded if step.get("wait")}
        # Earlier attempts have left records and this one has added none, so it may still be repeating their path.
        self.is_resuming = bool(self.done)
        self._report = report
        self._numbers = numbers  # how JSON numbers are decoded

    def record(self, name: str, result: Any, wait: step_codec.WaitKind | None = None) -> Work:
        """Write a record and wait for its commit. Return the result as later attempts will see it."""
        text = _encoded(name, result)
        yield self._report(name, "DONE", text, wait)
        self.is_resuming = False
        self.done[name] = decode(text, numbers=self._numbers)
        return self.done[name]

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
            yield from self.record(step_codec.result_marker_name(name), None)
        return (yield from self.record(name, result))

    def send(self, name: str, value: object) -> Future[None]:
        """Write a record without waiting for it, and without adding it to `done`. Only later attempts read it."""
        return self._report(name, "DONE", _encoded(name, value))

    def result_of(self, name: str) -> Any:
        """Return a step's recorded result. Fail if the record belongs to a wait."""
        if step_codec.is_wait_record(self.done[name]) and not self._is_marked_as_result(name):
            raise kind_changed(name)
        return self.done[name]

    def read[T](self, name: str, decode_record: Callable[[object], T]) -> T:
        """Decode one of the SDK's own records, such as a wait. Fail if it is a step's result or of another kind."""
        if self._is_marked_as_result(name):
            raise kind_changed(name)
        try:
            return decode_record(self.done[name])
        except step_codec.WrongFormat as error:
            raise kind_changed(name) from error

    def _is_marked_as_result(self, name: str) -> bool:
        return step_codec.result_marker_name(name) in self.done


def kind_changed(name: str) -> Fail:
    message = f"an earlier attempt recorded {name!r} as a different kind of step: rename the changed step"
    return Fail(STEP_CHANGED, message)


def _encoded(name: str, result: object) -> str:
    # `marked` writes Decimals so that they keep their type. It has nothing to do with marker records.
    text = encode_text(marked(result), level=_RESULT_LEVEL)
    if len(text.encode()) > STEP_RESULTS_BYTES_MAX:  # would not even fit into a message
        raise Fail(_LIMIT, f"the result of step {name!r} has more than {STEP_RESULTS_BYTES_MAX} bytes")
    return text


def has_room(done: Mapping[str, Any], *, size: int, steps: int = 1) -> bool:
    """Whether `steps` more records with `size` bytes in total fit within the limits.

    Signals do not count. Nor do the records with the results of a gather's children, which Orbit drops to make room.
    """
    done = dict(done)  # Another thread may record a step.
    gathers = [name for name, value in done.items() if step_codec.is_wait_record(value) and "children" in value]
    droppable = set(map(step_codec.outcomes_name, gathers))
    counted = [value for name, value in done.items() if name not in droppable and not name.startswith(SIGNAL_PREFIX)]
    used_bytes = sum(len(encode(marked(value))) for value in counted if value is not None)
    return len(counted) + steps <= STEPS_MAX and used_bytes + size <= STEP_RESULTS_BYTES_MAX


def require_room(done: Mapping[str, Any], what: str, *, size: int) -> None:
    if not has_room(done, size=size):
        limits = f"{STEPS_MAX} steps or {STEP_RESULTS_BYTES_MAX} bytes of results"
        raise Fail("STEP_LIMIT", f"with {what}, the task would have more than {limits}")
