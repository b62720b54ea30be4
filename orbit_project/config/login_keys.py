"""Parses `ORBIT_LOGIN_KEYS`: the keys with which Django projects sign their users' requests to the admin site."""

from dataclasses import dataclass, field, replace
from typing import Final

from orbit_project.config.setting_text import HIDDEN, InvalidValue, trimmed
from orbit_project.config.setting_values import list_of
from tasks_app.contract.logins import KEY, KEY_RULE


@dataclass(frozen=True, slots=True)
class LoginKey:
    """Whoever has `key` can act in the admin site as any user of the application with this name."""

    application: str
    key: str = field(repr=False)

    def __str__(self) -> str:
        return f"{self.application}={HIDDEN}"


def _parse_entry(text: str) -> LoginKey:
    application, _, key = map(trimmed, text.partition("="))
    if not (application and application.isprintable() and KEY.fullmatch(key)):
        raise InvalidValue(f"Each entry needs an application's name, and a key of {KEY_RULE}.")
    return LoginKey(application, key)


_ENTRIES: Final = list_of("application=key", _parse_entry, separator=",")


def _parse(text: str) -> tuple[LoginKey, ...]:
    entries: tuple[LoginKey, ...] = _ENTRIES.parse(text)
    # An entry may be repeated exactly. If there are fewer keys than distinct entries, two applications share one.
    if len({entry.key for entry in entries}) != len(set(entries)):
        raise InvalidValue("Two applications cannot have the same key.")
    return entries


LOGIN_KEY_LIST: Final = replace(_ENTRIES, parse=_parse)
