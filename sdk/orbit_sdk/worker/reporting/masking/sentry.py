"""Masks what Sentry sends, by replacing the `before_…` hooks of its client.

An event processor would run before Sentry has added a Celery task's arguments and the current stack to the event.
"""

import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from orbit_sdk.worker.internals.optional import configured_hook
from orbit_sdk.worker.reporting.masking.log_records import exc_info_of, original_of
from orbit_sdk.worker.reporting.masking.values import MASK, Mask, mask_for

Item = dict[str, Any]  # an event, a breadcrumb, a span, a log line or a metric
_EVENT_HOOKS = ("before_send", "before_breadcrumb")
_OTHER_HOOKS = ("before_send_transaction", "before_send_span", "before_send_log", "before_send_metric")
_OWN_TABLES = ("orbit_outbox_", "orbit_celery_")  # the prefixes of Orbit's tables in the project's database
_SENT = "_orbit_sent_to_sentry"  # the attribute that marks an exception as reported
# In these members the program chooses the keys, so those are masked too.
_DATA = {"attributes", "data", "extra", "params", "request", "tags", "user"}
# Sentry needs these members unmasked, even if an argument happens to be "error" or 2027.
_STRUCTURE = {
    *("event_id", "trace_id", "span_id", "parent_span_id", "timestamp", "start_timestamp", "type", "level", "status"),
    *("severity_text", "platform", "sdk", "modules", "release", "environment", "_meta", "profile"),
    *("abs_path", "filename", "function", "module"),
}


def install() -> None:
    """Mask every kind of item, for a process that runs sensitive tasks."""
    _wrap(*_EVENT_HOOKS, *_OTHER_HOOKS)


def hide_payloads() -> None:
    """Keep Orbit's variables and query parameters out of Sentry, in a process that stores or relays sensitive tasks."""
    _wrap(*_EVENT_HOOKS)


def _wrap(*names: str) -> None:
    get_client = getattr(sys.modules.get("sentry_sdk"), "get_client", None)  # Version 1 lacks it.
    if get_client is None:
        return
    client = get_client()
    if not client.is_active():
        return
    options = client.options
    for name in names:
        current_hook = configured_hook(options, name)
        if not isinstance(current_hook, _Hook):
            options[name] = _Hook(current_hook, options, is_for_errors=name == "before_send")


@dataclass(frozen=True)
class _Hook:
    """Masks an item after the program's `own` hook has run, which may add sensitive data from the exception."""

    own: Callable[[Item, Item], Item | None] | None
    options: Mapping[str, Any] = field(repr=False, compare=False)
    is_for_errors: bool

    def __call__(self, original_item: Item, hint: Item) -> Item | None:
        error = hint["exc_info"][1] if hint and hint.get("exc_info") else None
        # A masked log record has only a copy of its exception, but the program's hook and Sentry expect the real one.
        if error is not None and error is not original_of(error):
            error = original_of(error)
            hint["exc_info"] = exc_info_of(error)  # Sentry passes the same hint to `error_sampler` afterwards.
            if self.is_for_errors and self._is_ignored(error):
                return None
        item = original_item if self.own is None else self.own(original_item, hint)
        if item is None:
            return None
        mask = mask_for(error)
        _drop_variables(item, only_orbits=mask is None)
        if mask is None:
            return item
        if error is not None and self.is_for_errors:
            # Sentry drops a repeated exception, but does not recognize a log record's copy as a repeat.
            if vars(error).get(_SENT):
                return None
            vars(error)[_SENT] = True
        return _masked_item(item, mask)

    def _is_ignored(self, error: BaseException) -> bool:
        # Sentry has checked `ignore_errors` against the masked copy, which matches only by name.
        return any(not isinstance(kind, str) and isinstance(error, kind) for kind in self.options["ignore_errors"])


def _drop_variables(item: Item, *, only_orbits: bool) -> None:
    """Remove local variables, SQL parameters and Celery's arguments from an item.

    With `only_orbits`, the program's values stay. Orbit's frames and queries can contain any task's payload.
    """
    for frame in _frames_in(item):
        if not only_orbits or str(frame.get("module")).startswith("orbit_sdk."):
            frame.pop("vars", None)
    for query in (item, *(item.get("spans") or ())):
        data = query.get("data")
        if isinstance(data, dict) and "db.params" in data:
            sql = str(query.get("message") or query.get("description"))
            if not only_orbits or any(table in sql for table in _OWN_TABLES):
                del data["db.params"]
    if not only_orbits:
        job = (item.get("extra") or {}).get("celery-job")
        if isinstance(job, dict):
            job.update(args=MASK, kwargs=MASK)


def _frames_in(item: Item) -> Iterator[Item]:
    with_stacks = [item]
    for group in filter(None, (item.get("exception"), item.get("threads"))):
        if isinstance(group, dict):
            with_stacks += group.get("values") or ()
        else:
            with_stacks += group
    for owner in with_stacks:
        stacktrace = owner.get("stacktrace") or {}
        yield from stacktrace.get("frames") or ()


def _masked_item(item: Item, mask: Mask) -> Item:
    return {name: _masked_member(name, value, mask) for name, value in item.items()}


def _masked_member(name: str, value: Any, mask: Mask) -> Any:
    if name in _STRUCTURE:
        return value
    if name in _DATA:
        return mask.in_data(value)
    if name == "contexts":
        contexts = {}
        for kind, context in value.items():  # The trace is Sentry's own, and the other contexts count as data.
            contexts[kind] = _masked_member("trace" if kind == "trace" else "data", context, mask)
        return contexts
    if isinstance(value, dict):
        return _masked_item(value, mask)
    if isinstance(value, list):
        return [_masked_member(name, element, mask) for element in value]
    return value if isinstance(value, int | float | None) else mask.in_data(value)
