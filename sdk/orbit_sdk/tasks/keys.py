"""Derives a task's keys and tags from the arguments of a call.

The option `tags` lists *sources*, each of which is a tag or a function.

With `unique=True`, the key is a digest of all arguments, so that equal calls share one task. Its format must never
change: during a deploy, two versions of the SDK must give one call the same key.
"""

import hashlib
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import chain
from typing import Any, NamedTuple

from orbit_sdk.contract.limits import TAGS_MAX
from orbit_sdk.encoding.frozendicts import has_frozendict
from orbit_sdk.encoding.jsoncodec import InvalidJson, canonical, encode, invalid_value_path
from orbit_sdk.encoding.names import checked_name, string_or_function
from orbit_sdk.encoding.signatures import signature_of
from orbit_sdk.encoding.typed_marks import unwrapped
from orbit_sdk.encoding.typed_writing import stored
from orbit_sdk.errors import ConfigError, InvalidRequest
from orbit_sdk.models.tasks import checked_tags
from orbit_sdk.tasks.parameters import Parameters

Check = Callable[[Any, str], str]  # takes a key and its name for error messages; returns the key or raises
Arguments = tuple[Sequence[object], Mapping[str, object]]

TagFunction = Callable[..., str | Iterable[str] | None]
Tags = str | Collection[str] | TagFunction
TagSources = tuple[str | TagFunction, ...]


class KeyedCall(NamedTuple):
    """A call's arguments, to which key functions are applied. `ignored` is the option `ignore_in_keys`."""

    parameters: Parameters
    args: Sequence[object]
    kwargs: Mapping[str, object]
    ignored: Collection[str]

    def digest(self) -> str:
        return key_of_arguments(self.parameters, self.args, self.kwargs, self.ignored)

    def key(self, option: str | Callable[..., str] | None, name: str, check: Check = checked_name) -> str | None:
        """Return the key that the option `name` gives this call. The option is a fixed key or a key function."""
        return self.result_of(option, name, check) if callable(option) else option

    def result_of(self, function: Callable[..., str], name: str, check: Check = checked_name) -> str:
        return check(self.value_of(function, name), f"the result of the {name} function")

    def value_of(self, function: Callable[..., object], name: str) -> object:
        """Apply a key function or a tag function, without checking its result."""
        try:
            return self._apply(function)
        except TypeError as error:
            raise ConfigError(f"the {name} function failed with the task's arguments: {error}") from error

    def arguments_for(self, function: Callable[..., object]) -> Arguments | None:
        """The first way to write this call that a key function accepts, if there is one."""
        try:
            signature = signature_of(function)
        except ValueError:  # Some built-in functions have no signature.
            return self._as_passed
        for args, kwargs in chain([self._as_passed], self.parameters.spellings(*self._as_passed)):
            with suppress(TypeError):
                signature.bind(*args, **kwargs)
                return args, kwargs
        return None

    def _apply(self, function: Callable[..., object]) -> object:
        """Call `function` with the arguments, and rewrite them if it does not accept them as they were passed.

        Most calls fit as they are, so the function's signature is read only after a failure.
        """
        args, kwargs = self._as_passed
        try:
            return function(*args, **kwargs)
        except TypeError:
            rewritten = self.arguments_for(function)
            if rewritten is None or rewritten == (args, kwargs):
                raise
        args, kwargs = rewritten
        return function(*args, **kwargs)

    @property
    def _as_passed(self) -> Arguments:
        return self.args, {name: value for name, value in self.kwargs.items() if name not in self.ignored}


def key_of_arguments(
    parameters: Parameters, args: Sequence[object], kwargs: Mapping[str, object], ignored: Collection[str]
) -> str:
    """Return a digest that is equal for calls that give each parameter the same JSON value."""
    original_by_name = parameters.by_name(args, kwargs)
    json_args = [_as_json(value) for value in args]
    json_kwargs = {name: _as_json(value) for name, value in kwargs.items()}
    _require_json({"args": json_args, "kwargs": json_kwargs})
    relevant_kwargs = {name: value for name, value in json_kwargs.items() if name not in ignored}
    json_by_name = parameters.by_name(json_args, relevant_kwargs)

    # Defaults are left out, so that keys stay the same when the function gains an optional parameter.
    defaults = parameters.defaults_for(json_args)
    with_default = json_by_name.keys() & defaults.keys()
    left_out = {name for name in with_default if _is_default(original_by_name[name], defaults[name])}
    # A decorator may insert arguments, so behind one, the names of positional arguments are only presumed. Such an
    # argument is not ignored, because it could belong to another parameter.
    left_out |= set(ignored).intersection(parameters.positional) - parameters.presumed_positions
    return _digest({name: value for name, value in json_by_name.items() if name not in left_out})


def _require_json(payload: dict[str, object]) -> None:
    try:
        encode(payload)
    except InvalidJson as error:
        raise InvalidRequest("task", f"{invalid_value_path({'payload': payload}) or 'payload'}: {error}") from None


def _as_json(value: object) -> object:
    """Return the value's JSON form, which is the very same object if it needs no conversion."""
    form = stored(value, "payload")
    # The marker around a converted value is no part of the key.
    return value if form is value else unwrapped(form)


def _is_default(value: object, default: object) -> bool:
    if _as_json(value) is not value:
        return value == default
    try:
        encode(default)
    except InvalidJson:  # The default is not JSON, so it cannot equal an argument that is.
        return False
    # Release 2.0.0 could not compare a default that has a frozendict, so an equal argument is part of its keys.
    return not has_frozendict(default) and canonical(value) == canonical(default)


def _digest(arguments: object) -> str:
    return f"args:{hashlib.sha256(canonical(arguments)).hexdigest()[:32]}"


class _Inherited(str):
    """A tag that a follow-up task takes from its cause, if its own tags leave room."""

    __slots__ = ()


def inherited(tags: Iterable[str]) -> list[str]:
    return [_Inherited(tag) for tag in tags]


def checked_sources(value: object, name: str) -> TagSources:
    may_have_functions = callable(value) or isinstance(value, list | tuple)
    if not may_have_functions:
        return checked_tags(value, name)
    listed = value if isinstance(value, list | tuple) else [value]
    # Inherited tags do not count towards the limit.
    checked_tags([source for source in listed if not callable(source) and not isinstance(source, _Inherited)], name)
    return tuple(string_or_function(checked_name, source, name) for source in listed)


def tags_of(sources: TagSources, call: KeyedCall) -> tuple[str, ...]:
    given: list[str] = []
    for source in sources:
        if callable(source):
            computed = call.value_of(source, "tags")
            given += checked_tags(computed, "the tags function's result")
        elif not isinstance(source, _Inherited):
            given.append(source)
    own = checked_tags(given)
    inherited_tags = [str(source) for source in sources if isinstance(source, _Inherited) and source not in own]
    return (*inherited_tags[: TAGS_MAX - len(own)], *own)
