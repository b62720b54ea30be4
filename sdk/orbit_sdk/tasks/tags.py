"""Derives a call's tags from the *sources* in the option `tags`, each of which is a tag or a function."""

from collections.abc import Callable, Collection, Iterable

from orbit_sdk.contract.limits import TAGS_MAX
from orbit_sdk.encoding.names import checked_name, string_or_function
from orbit_sdk.models.tasks import checked_tags
from orbit_sdk.tasks.keys import KeyedCall

TagFunction = Callable[..., str | Iterable[str] | None]
Tags = str | Collection[str] | TagFunction
TagSources = tuple[str | TagFunction, ...]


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
