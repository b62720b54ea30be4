"""Converts what a Django task or one of its steps returns to the JSON value that Orbit stores.

A step can also return a result of `enqueue()`. Only its id, task and backend are recorded, because its arguments may be
sensitive and its state changes.
"""

import json
from collections.abc import Mapping, Sequence
from typing import Any

from orbit_sdk.contract.limits import JSON_DEPTH_MAX
from orbit_sdk.contrib.django import compat
from orbit_sdk.contrib.django.defining.payloads import declared_task, known_task
from orbit_sdk.contrib.django.defining.task import copy_task
from orbit_sdk.contrib.django.results.building import new_result
from orbit_sdk.encoding.typed_marks import is_wrapped
from orbit_sdk.encoding.values import marked
from orbit_sdk.tasks.call_types import CallTypes
from orbit_sdk.worker.outcomes import STEP_CHANGED, Fail, report_of_result
from orbit_sdk.worker.workflows.step_values import StepValues, invalid_result

_MARK = "$orbit.result"
# The results of backends that cannot fetch one again, such as ImmediateBackend.
_unreadable: dict[str, compat.TaskResult] = {}


class DjangoStepValues(StepValues):
    def store(self, value: object) -> object:
        return normalized(super().store(self._with_references(value, depth=1)))

    def restore(self, recorded: Any) -> object:
        return self._with_results(super().restore(recorded))

    def _with_references(self, value: object, depth: int) -> object:
        if isinstance(value, compat.TaskResult):
            if not value.task.get_backend().supports_get_result:
                _unreadable[value.id] = value
            return {_MARK: {"id": value.id, "task": value.task.module_path, "backend": value.backend}}
        if not isinstance(value, Mapping | list | tuple):
            return value
        if depth > JSON_DEPTH_MAX:
            raise invalid_result(self.step, f"it has more than {JSON_DEPTH_MAX} levels")
        if isinstance(value, Mapping):
            return {key: self._with_references(item, depth + 1) for key, item in value.items()}
        return [self._with_references(item, depth + 1) for item in value]

    def _with_results(self, value: Any) -> object:
        if type(value) in (list, tuple):
            return type(value)(map(self._with_results, value))
        if not isinstance(value, dict | frozendict):
            return value
        if value.keys() == {_MARK}:
            return _unreadable.get(value[_MARK]["id"]) or self._result(value[_MARK])
        members = {key: self._with_results(item) for key, item in value.items()}
        return frozendict(members) if isinstance(value, frozendict) else members

    def _result(self, reference: Mapping[str, str]) -> compat.TaskResult:
        """Build the result without reading its task, which may have been pruned."""
        path, alias = reference["task"], reference["backend"]
        declared = declared_task(path) or known_task(path)
        if declared is None:
            problem = f"step {self.step!r} returned a result of the task {path}, which no longer exists"
            raise Fail(STEP_CHANGED, f"{problem}: if you renamed it, add that name to its aliases")
        task = copy_task(declared)
        object.__setattr__(task, "backend", alias)  # `using` would check the declared queue against that backend.
        return new_result(task, reference["id"], args=(), kwargs={}, alias=alias)


def storable(types: CallTypes, value: Any) -> Any:
    """Return a task's return value as JSON. Raises Fail, not retryable, if Orbit cannot store it."""
    converted = normalized(types.stored_result(value))
    # Readers restore the declared type of a value that was *wrapped* to make it JSON. A Decimal is valid JSON and is
    # not wrapped, so it needs a mark, or they would get a plain number.
    if not is_wrapped(converted) and types.declares_decimals_of(value):
        converted = marked(converted)
    # The report only shows whether the value can be sent.
    report = report_of_result(converted)
    if report.code is not None:
        raise Fail(report.code, report.message)
    return converted


def normalized(value: Any) -> Any:
    """Apply Django's conversions, and turn keys into strings as `json.dumps` does."""
    return _convert(value, depth=1)


def _convert(value: Any, depth: int) -> Any:
    if isinstance(value, bytes):
        return _text(value)
    if isinstance(value, str) or not isinstance(value, Mapping | Sequence):
        return value
    if depth > JSON_DEPTH_MAX:
        raise _unsendable(f"it has more than {JSON_DEPTH_MAX} levels")
    if isinstance(value, Sequence):
        return [_convert(item, depth + 1) for item in value]
    converted = {}
    for key, item in value.items():
        name = _key(key)
        if name in converted:
            raise _unsendable(f"two keys of one mapping both become {name!r}")
        converted[name] = _convert(item, depth + 1)
    return converted


def _key(key: Any) -> Any:
    if isinstance(key, bytes):
        return _text(key)
    return json.dumps(key) if key is None or isinstance(key, int | float) else key


def _text(data: bytes) -> str:
    try:
        return data.decode()
    except UnicodeDecodeError:
        raise _unsendable("it contains bytes that are not UTF-8") from None


def _unsendable(reason: str) -> Fail:
    return Fail("INVALID_RESULT", f"the result cannot be sent: {reason}")
