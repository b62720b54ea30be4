"""Describes what a credential can do, and the common combinations that the form offers as presets."""

from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

from django.utils.translation import gettext_lazy as _

from tasks_app.admin.forms import fields
from tasks_app.admin.forms.actions import StrOrPromise
from tasks_app.domain.tenants import project_credentials
from tasks_app.states import Action

CLIENT: Final = "client"
CUSTOM: Final = "custom"

DESCRIPTIONS: Final[dict[str, StrOrPromise]] = {
    Action.TASKS_SUBMIT: _("Submit tasks"),
    Action.TASKS_READ: _("Read tasks, with their payloads and results"),
    Action.TASKS_CANCEL: _("Cancel tasks"),
    Action.TASKS_RECONCILE: _("Resolve unknown outcomes"),
    Action.TASKS_REPLAY: _("Replay tasks, or run them now"),
    Action.TASKS_SIGNAL: _("Send signals to tasks"),
    Action.QUEUES_READ: _("Read queues"),
    Action.QUEUES_MANAGE: _("Create, pause and limit queues"),
    Action.PLANS_READ: _("Read plans"),
    Action.PLANS_MANAGE: _("Create and change plans"),
    Action.OPERATIONS_READ: _("Read operation intents"),
    Action.OPERATIONS_WRITE: _("Create and change operation intents"),
    Action.WORKERS_CONNECT: _("Connect as a worker"),
    Action.WORKERS_CONSUME: _("Run tasks as a worker"),
    Action.NODES_CONNECT: _("Connect as a storage node"),
}


@dataclass(frozen=True, slots=True)
class Preset:
    name: StrOrPromise
    description: StrOrPromise
    actions: tuple[str, ...]


_CLIENT_ACTIONS: Final = (
    Action.TASKS_SUBMIT,
    Action.TASKS_READ,
    Action.TASKS_CANCEL,
    Action.TASKS_SIGNAL,
    Action.QUEUES_READ,
)
# A task can do what a client does, and a worker stores the schedules that its code declares.
_WORKER_ACTIONS: Final = (
    *_CLIENT_ACTIONS,
    Action.WORKERS_CONNECT,
    Action.WORKERS_CONSUME,
    Action.PLANS_READ,
    Action.PLANS_MANAGE,
)
PRESETS: Final = {
    CLIENT: Preset(_("Client"), _("Submits, reads, cancels and signals tasks."), _CLIENT_ACTIONS),
    "worker": Preset(_("Worker"), _("Everything a client can do. Also runs tasks and manages plans."), _WORKER_ACTIONS),
    "full": Preset(
        _("Full access"),
        _("Everything a worker can do. Also manages queues, and replays and resolves tasks."),
        project_credentials.ACTIONS,
    ),
    "read-only": Preset(
        _("Read-only"),
        _("Reads tasks, queues and plans, including payloads and results."),
        (Action.TASKS_READ, Action.QUEUES_READ, Action.PLANS_READ),
    ),
}


def choices() -> list[tuple[str, str]]:
    presets = [(value, preset.name, preset.description) for value, preset in PRESETS.items()]
    return fields.described([*presets, (CUSTOM, _("Custom"), _("Choose individual permissions."))])


def action_choices() -> list[tuple[str, str]]:
    return [(action, f"{DESCRIPTIONS[action]} ({action})") for action in Action.values]


def name_of(actions: Collection[str]) -> StrOrPromise:
    return next((preset.name for preset in PRESETS.values() if set(preset.actions) == set(actions)), _("Custom"))
