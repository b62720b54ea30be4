"""Validates the tags of a submission."""

from collections.abc import Iterable, Mapping
from typing import Any

from orbit_sdk.contract.tags import TAGS_MAX
from orbit_sdk.encoding.names import checked_name
from orbit_sdk.encoding.typed_json import read
from orbit_sdk.errors import ConfigError, InvalidRequest


def checked_tags(value: object, name: str = "tags") -> tuple[str, ...]:
    if value is None:
        return ()
    if isinstance(value, str):
        return (checked_name(value, name),)
    if isinstance(value, bytes | Mapping) or not isinstance(value, Iterable):
        raise ConfigError(f"{name} must be a string or a list of strings, not {value!r}")
    tags = tuple(dict.fromkeys(checked_name(tag, f"{name}[{index}]") for index, tag in enumerate(value)))
    if len(tags) > TAGS_MAX:
        raise ConfigError(f"{name} must have at most {TAGS_MAX} different tags, not {len(tags)}")
    # The order of a set differs between processes. Unsorted, the same code would declare a different schedule in each.
    return tuple(sorted(tags)) if isinstance(value, set | frozenset) else tags


def tags_json(value: object, *, place: str) -> list[str] | None:
    try:
        return list(checked_tags(value)) or None
    except ConfigError as error:
        # The message begins with the field, such as `tags[2]`.
        field, _, reason = str(error).partition(" ")
        raise InvalidRequest(f"{place}.{field}", reason) from None


def read_tags(value: Any) -> Any:
    return read(tuple[str, ...], [value] if isinstance(value, str) else value, "")
