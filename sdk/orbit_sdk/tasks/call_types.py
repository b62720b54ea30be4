"""Stores a task's arguments and result as JSON, and restores them from its function's annotations.

A value that had to be converted, such as a UUID, is *wrapped*: its JSON carries a mark that says so. Only wrapped
values are converted back.

Below, `name` is a parameter's name, or "return" for the result. `place` is the value's path in error messages, such as
`args[0]`.
"""

import typing
from collections.abc import Callable, Mapping, Sequence
from enum import Enum
from functools import cached_property
from inspect import Parameter
from typing import Any

from orbit_sdk.encoding.signatures import signature_of
from orbit_sdk.encoding.typed_json import TypeMismatch
from orbit_sdk.encoding.typed_marks import Arguments, is_wrapped, payload_of, unwrapped
from orbit_sdk.encoding.typed_reading import STANDARD_NAMES, from_json
from orbit_sdk.encoding.typed_writing import require_round_trip, stored
from orbit_sdk.encoding.values import annotations_of, restored
from orbit_sdk.errors import InvalidRequest
from orbit_sdk.tasks.parameters import parameters_of
from orbit_sdk.worker.outcomes import Fail


class CallTypes:
    """Converts the arguments and results of one task.

    With `decimals_are_json`, a Decimal is a number, which needs no annotation.
    """

    def __init__(self, function: Callable[..., Any], *, takes_context: bool, decimals_are_json: bool) -> None:
        self._function = function
        self._decimals_are_json = decimals_are_json
        declared = signature_of(function).parameters.values()
        # The kinds of parameters are ordered, and the two positional kinds come first.
        names = [parameter.name for parameter in declared if parameter.kind <= Parameter.POSITIONAL_OR_KEYWORD]
        if takes_context:
            names = names[1:]
        # The positional parameters as callers see them, through the function's decorators.
        passed = parameters_of(function, takes_context=takes_context).positional
        # If callers pass only some of the positional parameters, a decorator supplies the others.
        self._positional = list(passed) if passed and set(passed) < set(names) else names
        keyword_kinds = (Parameter.POSITIONAL_OR_KEYWORD, Parameter.KEYWORD_ONLY)
        self._named = {parameter.name for parameter in declared if parameter.kind in keyword_kinds}
        # This is read only to find the names of `*args` and `**kwargs`.
        self._by_kind = {parameter.kind: parameter.name for parameter in declared}

    def payload(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        """Return the payload of a call: `args`, `kwargs` and, if any was converted, `typed`. Raises InvalidRequest."""

        def store(value: Any, name: str, place: str) -> Any:
            return self._stored(value, name, f"payload.{place}", self._decimals_are_json)

        return payload_of(*self.each(store, args, kwargs))

    def arguments(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Arguments:
        """Restore the wrapped arguments for an attempt. Raises Fail."""
        try:
            return self.each(self._restored, args, kwargs)
        except TypeMismatch as error:
            raise Fail("INVALID_PAYLOAD", f"an argument does not fit its annotation: {error}") from None

    def readable_arguments(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Arguments:
        """Like `arguments`, but one that does not fit its annotation stays JSON."""
        return self.each(self._readable, args, kwargs)

    def with_choices(self, value: Any, name: str) -> Any:
        """Restore enum members that are also strings or integers, such as Django's choices.

        Such a member is valid JSON already, so it is stored unwrapped, and only the annotation shows its type.
        """
        if name not in self._names_with_enums:
            return value
        # `restored` applies the whole annotation, and `_take_enum_members` takes only the enum members from its result.
        return _take_enum_members(value, restored(value, self._annotations[name]))

    def stored_result(self, value: Any, *, decimals_are_json: bool = True) -> Any:
        """Return the result in the form in which it is sent. Raises Fail, not retryable, if it cannot be sent."""
        try:
            return self._stored(value, "return", "result", decimals_are_json)
        except InvalidRequest as error:
            raise Fail("INVALID_RESULT", f"the result cannot be sent: {error.reason}") from None

    def declares_decimals_of(self, result: Any, name: str = "return") -> bool:
        """Whether `result` contains Decimals, and the annotation of `name` would restore all of them.

        Callers use this to choose between Decimals and plain numbers. The rest of `result` must already be JSON.
        """
        try:
            return is_wrapped(self._stored(result, name, "result", decimals_are_json=False))
        except InvalidRequest:
            return False

    def result(self, value: Any) -> Any:
        """A stored result with its types. It stays JSON if the annotation no longer fits it."""
        return self._readable(value, "return", "result") if is_wrapped(value) else self.with_choices(value, "return")

    def each(self, change: Callable[[Any, str, str], Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> Arguments:
        """Apply `change` to each argument, with its parameter's name and its place in the payload.

        Each stays as it was passed, by position or by name, because a decorator may rely on that.
        """
        # Any arguments beyond the positional parameters get the name of `*args`.
        names = self._positional + [self._by_kind.get(Parameter.VAR_POSITIONAL, "*args")] * len(args)
        others = self._by_kind.get(Parameter.VAR_KEYWORD, "**kwargs")
        return (
            [change(value, names[index], f"args[{index}]") for index, value in enumerate(args)],
            {
                key: change(value, key if key in self._named else others, f"kwargs.{key}")
                for key, value in kwargs.items()
            },
        )

    @cached_property
    def _annotations(self) -> dict[str, Any]:
        """Resolved on first use, because they may name classes that are defined after the function."""
        return annotations_of(self._function, STANDARD_NAMES)

    @cached_property
    def _names_with_enums(self) -> set[str]:
        """The names whose annotation is or contains an enum."""
        return {name for name, annotation in self._annotations.items() if _names_an_enum(annotation)}

    def _stored(self, value: Any, name: str, place: str, decimals_are_json: bool) -> Any:
        """Return the value as JSON. Raises InvalidRequest if its annotation would not restore a converted value."""
        # `form` is the value itself if that is JSON already, and otherwise wrapped JSON.
        form = stored(value, place, decimals_are_json=decimals_are_json)
        if form is not value and is_wrapped(form):
            # The error message uses this to show the annotation that is needed.
            declaration = "->" if name == "return" else f"{name}:"
            require_round_trip(value, form, self._annotations.get(name, Any), place, declaration)
        return form

    def _restored(self, value: Any, name: str, place: str) -> Any:
        """Convert a wrapped value to its annotated type. Raises TypeMismatch."""
        return from_json(unwrapped(value), self._annotations.get(name, Any), place) if is_wrapped(value) else value

    def _readable(self, value: Any, name: str, place: str) -> Any:
        """Like `_restored`, but return plain JSON for a value that does not fit its annotation."""
        try:
            return self._restored(value, name, place)
        except TypeMismatch:
            return unwrapped(value)


def _names_an_enum(annotation: Any) -> bool:
    return isinstance(annotation, type(Enum)) or any(map(_names_an_enum, typing.get_args(annotation)))


def _take_enum_members(value: Any, typed: Any) -> Any:
    """Return `value` with the enum members from `typed`, which is the same value restored from its annotation.

    A member is taken only if `str()` gives the same text as for its value, as with Django's choices. The caller may
    have passed the plain value, and any other member would then change what the task prints.
    """
    if isinstance(value, list):
        return list(map(_take_enum_members, value, typed))
    if isinstance(value, dict):
        return dict(
            zip(
                map(_take_enum_members, value, typed),
                map(_take_enum_members, value.values(), typed.values()),
                strict=True,
            )
        )
    return typed if isinstance(typed, Enum) and str(typed) == str(value) else value
