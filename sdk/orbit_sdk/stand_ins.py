"""Lets a running process of 1.8.0 import this release's modules after an upgrade has replaced its files.

Since 1.10.0, a process keeps its own release's modules (`shared.kept_sources`). A process of 1.8.0 does not: a module
that it first imports after the upgrade comes from this release, and uses names that the loaded 1.8.0 modules lack. This
module adds *stand-ins* for those names. Neutral values are enough, because a program that was written for 1.8.0 uses
none of the features behind them.

Each module that such a process may load late imports this one before any other. In a process of any other release,
importing it does nothing.
"""

import sys
from collections.abc import Callable
from typing import NoReturn, TypedDict

from orbit_sdk.errors import ConfigError
from orbit_sdk.shared.version import VERSION


class _NoOptions(TypedDict):
    pass


def _returning(value: object) -> Callable[..., object]:
    return lambda *args, **kwargs: value


def _needs_restart(*args: object, **kwargs: object) -> NoReturn:
    raise ConfigError(f"this process still runs Orbit {VERSION}: restart it to use the features of a later release")


_NEW_TASK_FIELDS: dict[str, object] = {"tags": (), "sequence_key": None, "sequence_on_failure": None}
# The stand-ins by name, for each "module" or "module:Class".
_STAND_INS: dict[str, dict[str, object]] = {
    "contrib.django.models": {"OutboxTag": _needs_restart},
    "contrib.django.results.building": {"set_tags": _returning(None)},
    "contrib.django.results.return_values": {"normalized": _needs_restart},
    "models.tasks:SubmitTask": _NEW_TASK_FIELDS,
    "models.tasks:Task": _NEW_TASK_FIELDS,
    "tasks.controls": {"check_reason": _needs_restart},
    "tasks.options": {"SequenceOptions": _NoOptions},
    "tasks.options:TaskOptions": {"tags_for": _returning(())},
    "worker.handling.context:AttemptState": {"convert_step_values": _returning(None)},
    "worker.handling.context:Context": {"tags": ()},
    "worker.handling.context:OfferedTask": _NEW_TASK_FIELDS,
    "worker.outcomes:Report": {"hold": None, "snooze_ms": None},
}


def _add_stand_ins() -> None:
    """Give the modules and classes that the old process has loaded the names that they lack."""
    for place, stand_ins in _STAND_INS.items():
        module_name, _, class_name = place.partition(":")
        module = sys.modules.get(f"orbit_sdk.{module_name}")
        if module is None:  # It will come from this release.
            continue
        owner = getattr(module, class_name) if class_name else module
        for name, value in stand_ins.items():
            if not hasattr(owner, name):
                setattr(owner, name, value)


# An old process loaded `shared.version` before the upgrade, so VERSION is that of the process, and not of this file.
if VERSION == "1.8.0":
    _add_stand_ins()
