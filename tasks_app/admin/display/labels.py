"""The names that the admin site shows for models, fields and choices.

They are set here and not on the models, where each change of wording would need a migration.
"""

import re
from typing import Any, Final

from django.db import models
from django.utils.functional import Promise, lazy
from django.utils.text import capfirst
from django.utils.translation import get_language, gettext, gettext_lazy, gettext_noop

from tasks_app.states import TaskState

_SCHEDULED: Final = gettext_noop("Scheduled or waiting")
MODELS: Final = {
    "attempt": (gettext_noop("attempt"), gettext_noop("Attempts")),  # "attempts" is a task's number of attempts
    "auditentry": (gettext_noop("audit log entry"), gettext_noop("audit log")),
    "credentialqueue": (gettext_noop("credential queue permission"), gettext_noop("credential queue permissions")),
    "eventhead": (gettext_noop("event stream position"), gettext_noop("event stream positions")),
    "fairnesskey": (gettext_noop("fairness key"), gettext_noop("fairness keys")),
    "favorite": (gettext_noop("favorite"), gettext_noop("favorites")),
    "lifecycletask": (gettext_noop("download"), gettext_noop("downloads")),
    "operatortenant": (gettext_noop("operator restriction"), gettext_noop("operator restrictions")),
    "planfiring": (gettext_noop("plan run"), gettext_noop("plan runs")),
    "recoveryrun": (gettext_noop("recovery run"), gettext_noop("recovery runs")),
    "workersession": (gettext_noop("worker"), gettext_noop("workers")),
}
FIELDS: Final = {
    "actions": gettext_noop("permissions"),
    "actor_kind": gettext_noop("actor type"),
    "attempt_timeout_ms": gettext_noop("attempt timeout (ms)"),
    "attention": gettext_noop("needs attention"),
    "created_at": gettext_noop("created"),
    "deadline_at": gettext_noop("deadline"),
    "deleted_name": gettext_noop("name before deletion"),
    "dispatch_at": gettext_noop("dispatch order time"),
    "fire_time": gettext_noop("scheduled time"),
    "form_key": gettext_noop("idempotency key"),
    "handler_ref": gettext_noop("ID"),
    "has_fairness_keys": gettext_noop("uses fairness keys"),
    "has_restricted_keys": gettext_noop("has paused or limited fairness keys"),
    "heartbeat_at": gettext_noop("last heartbeat"),
    "held": gettext_noop("permits in use"),
    "incarnation": gettext_noop("node run ID"),
    "initial_backoff_ms": gettext_noop("initial backoff (ms)"),
    "key_clock": gettext_noop("latest turn of a fairness key"),
    "key_max_running": gettext_noop("max running tasks per fairness key"),
    "key_ref": gettext_noop("ID"),
    "key_start_rate_per_ms": gettext_noop("start rate period per fairness key (ms)"),
    "key_start_rate_starts": gettext_noop("starts per period per fairness key"),
    "keyless_turn": gettext_noop("next turn of tasks without a fairness key"),
    "lane": gettext_noop("dispatch lane"),
    "last_fired_at": gettext_noop("last run"),
    "lease_until": gettext_noop("lease expires at"),
    "losses": gettext_noop("expired leases"),
    "max_backoff_ms": gettext_noop("max backoff (ms)"),
    "max_running": gettext_noop("max running tasks"),
    "max_unfinished": gettext_noop("max unfinished tasks"),
    "missed": gettext_noop("missed runs"),
    "multiplier": gettext_noop("backoff multiplier"),
    "next_at": gettext_noop("next delivery"),
    "next_fire_at": gettext_noop("next run"),
    "normal_reserved_slots": gettext_noop("slots reserved for normal priority"),
    "old_secret_until": gettext_noop("previous secret valid until"),
    "orbit_incarnation": gettext_noop("node run ID"),
    "orbit_node_id": gettext_noop("Orbit node"),
    "owner_incarnation": gettext_noop("owner node run ID"),
    "policy": gettext_noop("priority policy"),
    "recent": gettext_noop("recent deliveries"),
    "reference": gettext_noop("result ID"),
    "resource": gettext_noop("resource key"),
    "resource_limit": gettext_noop("max tasks per resource key"),
    "resource_ref": gettext_noop("ID"),
    "rotated_to": gettext_noop("replaced by"),
    "running": gettext_noop("running tasks"),
    "sdk": gettext_noop("SDK version"),
    "seen_at": gettext_noop("last seen"),
    "start_level": gettext_noop("start rate bucket level"),
    "start_level_at": gettext_noop("start rate bucket updated at"),
    "start_rate_per_ms": gettext_noop("start rate period (ms)"),
    "start_rate_starts": gettext_noop("starts per period"),
    "tier": gettext_noop("priority tier"),
    "tokens": gettext_noop("start rate bucket level"),
    "tokens_at": gettext_noop("start rate bucket updated at"),
    "traceparent": gettext_noop("trace context"),
    "unfinished": gettext_noop("unfinished tasks"),
    "updated_at": gettext_noop("updated"),
    "url": gettext_noop("URL"),
    "verb": gettext_noop("action"),
    "visible_at": gettext_noop("yielded until"),
    "wake_at": gettext_noop("next maintenance check"),
    "weekly_limit": gettext_noop("weekly usage limit"),
    "with_steps": gettext_noop("uses steps"),
    "yieldable": gettext_noop("can yield"),
    "yields": gettext_noop("times yielded"),
}
CHOICES: Final[dict[tuple[str | None, str], dict[Any, str]]] = {
    ("auditentry", "actor_kind"): {
        "USER": gettext_noop("User"),
        "SYSTEM": gettext_noop("Orbit server"),
    },
    ("task", "lane"): {
        0: gettext_noop("Ready"),
        1: gettext_noop("Ready, resource key available"),
        2: gettext_noop("Waiting for its resource key"),
        3: gettext_noop("Yielded"),
        4: gettext_noop("Waiting to retry"),
    },
    ("task", "steps"): {
        0: gettext_noop("None"),
        1: gettext_noop("Signals only"),
        2: gettext_noop("Recorded"),
        3: gettext_noop("Recorded, one unfinished"),
    },
    ("event", "state"): {TaskState.SCHEDULED: _SCHEDULED},
    ("event", "type"): {
        "RETRY_SCHEDULED": gettext_noop("Retry scheduled"),
        "CANCEL_REQUESTED": gettext_noop("Cancellation requested"),
        "UNKNOWN": gettext_noop("Outcome unknown"),
        "RECONCILED": gettext_noop("Resolved"),
        "STEP_BEGUN": gettext_noop("Step started"),
        "STEP_DONE": gettext_noop("Step completed"),
        "STEP_UNDONE": gettext_noop("Step reset"),
        "SIGNALED": gettext_noop("Signal received"),
    },
}


def state_label(state: TaskState) -> Promise:
    """Names a state in a filter or a count, where it stands for all tasks in that state."""
    return gettext_lazy(_SCHEDULED if state is TaskState.SCHEDULED else state.label)


def apply_labels(model: type[models.Model]) -> None:
    meta = model._meta
    # Django's default plural appends "s" to the translated singular, which is wrong in other languages.
    declared_plural = meta.original_attrs.get("verbose_name_plural") or f"{meta.verbose_name_raw}s"
    singular, plural = MODELS.get(meta.model_name or "", (None, None))
    meta.verbose_name = _label(meta.verbose_name, singular)
    meta.verbose_name_plural = _label(declared_plural, plural)
    if model.__str__ is models.Model.__str__:
        model.__str__ = _object_name  # type: ignore[method-assign, assignment]
    for field in meta.fields:
        field.verbose_name = _label(field.verbose_name, FIELDS.get(field.name))
        if field.choices and field.remote_field is None:
            labels = CHOICES.get((meta.model_name, field.name), {})
            field.choices = [(value, _label(declared, labels.get(value))) for value, declared in field.choices]


def _object_name(row: models.Model) -> str:
    return f"{capfirst(row._meta.verbose_name)} {row.pk}"


def _label(declared: object, replacement: str | None) -> Any:
    if isinstance(declared, Promise) and replacement is None:
        return declared
    return _translate_lazy(declared, replacement or re.sub(r"\bid(s?)$", r"ID\1", str(declared)))


def _translate(declared: object, label: str) -> str:
    # Migration commands run without an active language. They get the declared name, and so detect no change.
    return str(declared) if get_language() is None else gettext(label)


_translate_lazy = lazy(_translate, str)  # Each call of `lazy` creates a large class, so all labels share this one.
