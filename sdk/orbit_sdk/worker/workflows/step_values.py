"""Stores a step's return value as JSON, and restores it from the annotation of the step's function.

Only a value that is not JSON, such as a dataclass, is converted. It is recorded as `{"$orbit.value": …}`.
"""

import inspect
from collections.abc import Callable
from functools import partial
from types import FunctionType
from typing import Any
from weakref import WeakKeyDictionary

from orbit_sdk.encoding.frozendicts import names_a_frozendict, with_frozendicts
from orbit_sdk.encoding.typed_json import TypeMismatch
from orbit_sdk.encoding.typed_marks import is_wrapped, unwrapped
from orbit_sdk.encoding.typed_reading import STANDARD_NAMES, from_json
from orbit_sdk.encoding.typed_writing import require_round_trip, stored
from orbit_sdk.encoding.values import annotations_of
from orbit_sdk.errors import InvalidRequest
from orbit_sdk.worker.outcomes import STEP_CHANGED, Fail

# A task's result has the mark "$orbit.typed". Steps use another, so that they can return such a result unchanged.
_MARK = "$orbit.value"
_frozendict_annotations: WeakKeyDictionary[FunctionType, object] = WeakKeyDictionary()


class StepValues:
    def __init__(self, step: str, function: Callable[..., object]) -> None:
        self.step = step
        self._function = function

    def store(self, value: object) -> object:
        try:
            form = recorded_form(value)
            # Plain JSON is returned as it is, even if it happens to look like a converted value.
            if form is not value and _is_converted(form):
                require_round_trip(value, form[_MARK], _return_annotation(self._function), "result", "->")
        except InvalidRequest as error:
            raise invalid_result(self.step, error.reason) from None
        return form

    def restore(self, recorded: Any) -> object:
        if not _is_converted(recorded):
            annotation = _annotation_with_frozendict(self._function) if isinstance(recorded, dict | list) else None
            return recorded if annotation is None else with_frozendicts(recorded, annotation)
        try:
            return from_json(recorded[_MARK], _return_annotation(self._function), "result")
        except TypeMismatch as error:
            problem = f"the recorded result of step {self.step!r} does not fit its annotation: {error}"
            raise Fail(STEP_CHANGED, problem) from None


def recorded_form(value: object) -> Any:
    """Return the value as it is recorded. Unlike `StepValues.store`, this does not check that it can be restored."""
    form = stored(value, "result")
    if form is not value and is_wrapped(form):
        return {_MARK: unwrapped(form)}
    return form


def invalid_result(step: str, reason: object) -> Fail:
    return Fail("INVALID_RESULT", f"the result of step {step!r} cannot be recorded: {reason}")


def _is_converted(recorded: object) -> bool:
    return isinstance(recorded, dict) and recorded.keys() == {_MARK}


def _annotation_with_frozendict(function: Callable[..., object]) -> object:
    """Return the function's return annotation if it names a frozendict, or else None.

    Every resume asks this for every step, so the answer is kept.
    """
    while isinstance(function, partial):
        function = function.func
    function = inspect.unwrap(getattr(function, "__func__", function))
    if not isinstance(function, FunctionType) or function.__name__ == "<lambda>":
        return function if function is frozendict else None
    if function not in _frozendict_annotations:
        annotation = _return_annotation(function)
        _frozendict_annotations[function] = annotation if names_a_frozendict(annotation) else None
    return _frozendict_annotations[function]


def _return_annotation(function: Callable[..., object]) -> object:
    while isinstance(function, partial):
        function = function.func
    if isinstance(function, type):
        return function
    try:
        return annotations_of(function, STANDARD_NAMES)["return"]
    except TypeError, ValueError:  # Some built-in functions have no signature.
        return Any
