"""Derives a task's keys from the arguments of a call."""

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from itertools import chain
from typing import Any, NamedTuple

from orbit_sdk.encoding.names import checked_name
from orbit_sdk.encoding.signatures import signature_of
from orbit_sdk.errors import ConfigError
from orbit_sdk.tasks.parameters import Parameters
from orbit_sdk.tasks.unique import key_of_arguments

Check = Callable[[Any, str], str]  # takes a key and its name for error messages; returns the key or raises
Arguments = tuple[Sequence[object], Mapping[str, object]]


class KeyedCall(NamedTuple):
    """A call of a task. `ignored` names the keyword arguments that are no part of the call's keys."""

    parameters: Parameters
    args: Sequence[object]
    kwargs: Mapping[str, object]
    ignored: Collection[str]

    def digest(self) -> str:
        """Return the key of `unique=True`."""
        return key_of_arguments(self.parameters, self.args, self.kwargs, self.ignored)

    def key(self, option: str | Callable[..., str] | None, name: str, check: Check = checked_name) -> str | None:
        return self.result_of(option, name, check) if callable(option) else option

    def result_of(self, function: Callable[..., str], name: str, check: Check = checked_name) -> str:
        return check(self.value_of(function, name), f"the result of the {name} function")

    def value_of(self, function: Callable[..., object], name: str) -> object:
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
        """Call a key function. Most calls fit as they are, so its signature is read only after a failure."""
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
