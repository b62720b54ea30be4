"""Stores a task's arguments and result as JSON, and restores them from its function's annotations.

A value that had to be converted, such as a UUID, is *wrapped* in a marker, and is converted back. A payload
lists its converted arguments in `typed` instead. Tuples, frozendicts, and enum members that are strings or integers,
are valid JSON and stay unwrapped. App tasks restore all three. Django tasks restore only frozendicts and the *choices*:
members that print like their values.

`name` is a parameter's name or "return", and `place` is the value's path in errors.
"""

import typing
from collections.abc import Callable, Iterable, Mapping, Sequence
from enum import Enum
from functools import cached_property
from inspect import Parameter
from typing import Any

from orbit_sdk.encoding.frozendicts import names_a_frozendict, with_frozendicts
from orbit_sdk.encoding.signatures import signature_of
from orbit_sdk.encoding.typed_json import TypeMismatch
from orbit_sdk.encoding.typed_marks import Arguments, is_wrapped, payload_of, unwrapped, wrapped_arguments
from orbit_sdk.encoding.typed_reading import STANDARD_NAMES, from_json
from orbit_sdk.encoding.typed_writing import require_round_trip, stored
from orbit_sdk.encoding.values import annotations_of, restored
from orbit_sdk.errors import InvalidRequest
from orbit_sdk.tasks.parameters import parameters_of
from orbit_sdk.worker.outcomes import Fail


class CallTypes:
    """Converts one function's values. With `decimals_are_json`, a Decimal is a JSON number and needs no annotation."""

    def __init__(self, function: Callable[..., Any], *, takes_context: bool, decimals_are_json: bool) -> None:
        self._function = function
        self._decimals_are_json = decimals_are_json
        declared = signature_of(function).parameters.values()
        self._positional = _positional_names(function, declared, takes_context=takes_context)
        keyword_kinds = (Parameter.POSITIONAL_OR_KEYWORD, Parameter.KEYWORD_ONLY)
        self._named = {parameter.name for parameter in declared if parameter.kind in keyword_kinds}
        name_by_kind = {parameter.kind: parameter.name for parameter in declared}
        self._var_positional = name_by_kind.get(Parameter.VAR_POSITIONAL, "*args")
        self._var_keyword = name_by_kind.get(Parameter.VAR_KEYWORD, "**kwargs")

    def payload(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        """Return the payload of a call. Its member `typed` lists the positions and keywords of converted arguments."""

        def store(value: Any, name: str, place: str) -> Any:
            return self._stored(value, name, f"payload.{place}", self._decimals_are_json)

        return payload_of(*self.each(store, args, kwargs))

    def arguments(self, args: Sequence[Any], kwargs: Mapping[str, Any], typed: Sequence[object] = ()) -> Arguments:
        """Reverse `payload`: convert the arguments that `typed` lists back to their annotated types. Raises Fail."""
        try:
            return self.each(self._restored, *wrapped_arguments(args, kwargs, typed))
        except TypeMismatch as error:
            raise Fail("INVALID_PAYLOAD", f"an argument does not fit its annotation: {error}") from None

    def readable_arguments(
        self, args: Sequence[Any], kwargs: Mapping[str, Any], typed: Sequence[object] = ()
    ) -> Arguments:
        """Like `arguments`, but leave an argument as JSON if it does not fit its annotation."""
        return self.each(self._readable, *wrapped_arguments(args, kwargs, typed))

    def with_tuples_and_enums(self, value: Any, name: str, _place: str = "") -> Any:
        """Restore the annotated tuples, frozendicts and enum members. `_place` lets `each` apply this."""
        return restored(value, self._annotations.get(name))

    def with_choices_and_frozendicts(self, value: Any, name: str) -> Any:
        """Restore only these, as Django tasks do."""
        if name in self._names_with_enums:
            value = _take_enum_members(value, self.with_tuples_and_enums(value, name))
        return with_frozendicts(value, self._annotations[name]) if name in self._names_with_frozendicts else value

    def stored_result(self, value: Any, *, decimals_are_json: bool = True) -> Any:
        """Return the result as JSON, wrapped if it had to be converted. Raises Fail."""
        try:
            return self._stored(value, "return", "result", decimals_are_json)
        except InvalidRequest as error:
            raise Fail("INVALID_RESULT", f"the result cannot be sent: {error.reason}") from None

    def declares_decimals_of(self, result: Any, name: str = "return") -> bool:
        """Whether `result` has Decimals, and the annotation of `name` would restore them.

        Apart from its Decimals, `result` must be plain JSON.
        """
        try:
            return is_wrapped(self._stored(result, name, "result", decimals_are_json=False))
        except InvalidRequest:
            return False

    def result(self, value: Any) -> Any:
        """Reverse `stored_result`. A result stays JSON if the annotation no longer fits it."""
        if is_wrapped(value):
            return self._readable(value, "return", "result")
        return self.with_choices_and_frozendicts(value, "return")

    def each(self, change: Callable[[Any, str, str], Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> Arguments:
        """Apply `change(value, name, place)`. Arguments stay positional or named, as a decorator may rely on that."""
        names = self._positional + [self._var_positional] * len(args)
        changed_args = [change(value, names[index], f"args[{index}]") for index, value in enumerate(args)]
        changed_kwargs = {}
        for key, value in kwargs.items():
            name = key if key in self._named else self._var_keyword
            changed_kwargs[key] = change(value, name, f"kwargs.{key}")
        return changed_args, changed_kwargs

    @cached_property
    def _annotations(self) -> dict[str, Any]:
        """Resolved on first use, because they may name classes that are defined after the function."""
        return annotations_of(self._function, STANDARD_NAMES)

    @cached_property
    def _names_with_enums(self) -> set[str]:
        return {name for name, annotation in self._annotations.items() if _names_an_enum(annotation)}

    @cached_property
    def _names_with_frozendicts(self) -> set[str]:
        return {name for name, annotation in self._annotations.items() if names_a_frozendict(annotation)}

    def _stored(self, value: Any, name: str, place: str, decimals_are_json: bool) -> Any:
        """Return the value's JSON form. Raise InvalidRequest if its annotation could not convert it back."""
        form = stored(value, place, decimals_are_json=decimals_are_json)
        was_converted = form is not value and is_wrapped(form)
        if was_converted:
            declaration = "->" if name == "return" else f"{name}:"  # for the error message
            require_round_trip(value, form, self._annotations.get(name, Any), place, declaration)
        return form

    def _restored(self, value: Any, name: str, place: str) -> Any:
        return from_json(unwrapped(value), self._annotations.get(name, Any), place) if is_wrapped(value) else value

    def _readable(self, value: Any, name: str, place: str) -> Any:
        try:
            return self._restored(value, name, place)
        except TypeMismatch:
            return unwrapped(value)


def _positional_names(function: Callable[..., Any], declared: Iterable[Parameter], *, takes_context: bool) -> list[str]:
    """Return the parameters that a caller's positional arguments fill, without those that a decorator supplies."""
    positional_kinds = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
    names = [parameter.name for parameter in declared if parameter.kind in positional_kinds]
    if takes_context:
        names = names[1:]
    passed_by_callers = parameters_of(function, takes_context=takes_context).positional
    decorator_supplies_some = bool(passed_by_callers) and set(passed_by_callers) < set(names)
    return list(passed_by_callers) if decorator_supplies_some else names


def _names_an_enum(annotation: Any) -> bool:
    return isinstance(annotation, type(Enum)) or any(map(_names_an_enum, typing.get_args(annotation)))


def _take_enum_members(value: Any, typed: Any) -> Any:
    """Return `value` with the choices from its restored copy, `typed`.

    If the plain string "red" arrived as a member that prints as "Color.RED", the task's output would change.
    """
    if isinstance(value, list):
        return list(map(_take_enum_members, value, typed, strict=False))
    if isinstance(value, dict):
        keys = map(_take_enum_members, value, typed, strict=False)
        values = map(_take_enum_members, value.values(), typed.values(), strict=False)
        return dict(zip(keys, values, strict=True))
    return typed if isinstance(typed, Enum) and str(typed) == str(value) else value
