"""Builds and validates the child tasks of `ctx.child`, `ctx.publish` and `ctx.gather`."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Protocol, TypedDict

from orbit_sdk.errors import InvalidRequest
from orbit_sdk.models.tasks import RetryPolicy, SubmitTask

if TYPE_CHECKING:
    from orbit_sdk.worker.handling.context import Context


class TaskDefinition(Protocol):
    """A declared task, such as an App task, that can be submitted as a child."""

    name: str
    version: str
    queue: str
    retry: RetryPolicy | None

    def payload(self, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None) -> dict[str, Any]: ...


class ChildOptions(TypedDict, total=False):
    """The options of a child task. If `priority` is None, the child inherits the parent's."""

    args: Sequence[Any]
    kwargs: Mapping[str, Any] | None
    queue: str | None
    version: str
    payload_version: str
    priority: int | None
    delay_ms: int | None
    expires_in_ms: int | None
    attempt_timeout_ms: int | None
    retry: RetryPolicy | None
    resource_key: str | None


def build_child(parent: Context, handler: str | TaskDefinition, payload: Any, options: ChildOptions) -> SubmitTask:
    """Raises TypeError for an argument or option that would have no effect."""
    if unknown := sorted(options.keys() - ChildOptions.__optional_keys__):
        known = ", ".join(sorted(ChildOptions.__optional_keys__))
        raise TypeError(f"a child task has no option {', '.join(unknown)}; its options are {known}")
    if isinstance(handler, str):
        if options.get("args") or options.get("kwargs"):
            raise TypeError(f"args and kwargs are for tasks of an App: pass a payload to the handler {handler!r}")
        name, version, queue, retry = handler, "v1", parent.task.queue_id, None
    elif hasattr(handler, "payload"):
        # A child inherits its parent's priority, so the task's default priority is ignored.
        name, version, queue, retry = handler.name, handler.version, handler.queue, handler.retry
        payload = handler.payload(_arguments(name, payload, options), options.get("kwargs"))
    else:
        raise TypeError(f"a child's handler must be a name or a task of an App, not {type(handler).__name__}")
    return SubmitTask(
        queue=options.get("queue") or queue,
        handler=name,
        handler_version=options.get("version") or version,
        payload=payload,
        payload_version=options.get("payload_version", "v1"),
        priority=options.get("priority"),
        delay_ms=options.get("delay_ms"),
        expires_in_ms=options.get("expires_in_ms"),
        attempt_timeout_ms=options.get("attempt_timeout_ms"),
        retry=options.get("retry") or retry,
        resource_key=options.get("resource_key"),
        parent_task_id=parent.task.task_id,
        parent_fencing_token=parent.fencing_token,
    )


def _arguments(name: str, positional: Any, options: ChildOptions) -> Sequence[Any]:
    """The positional arguments of an App task: given in place of the payload, as in `apply_async`, or as `args`."""
    if positional is not None and "args" in options:
        raise TypeError(f"{name}: pass the arguments either after the task or as args=, not both")
    args = options.get("args", ()) if positional is None else positional
    if isinstance(args, str | bytes | Mapping) or not isinstance(args, Iterable):
        raise TypeError(f"{name}: args must be a tuple or a list, not {type(args).__name__}; use kwargs= for keywords")
    return list(args)


def adopt(parent: Context, children: Iterable[SubmitTask]) -> list[SubmitTask]:
    """Make each task a child of the running attempt. Orbit wakes a parent only for its own children."""
    task_id = parent.task.task_id
    adopted = []
    for number, child in enumerate(children):
        if not isinstance(child, SubmitTask):
            raise TypeError(f"children[{number}] must be a ctx.child(…) or a SubmitTask, not {type(child).__name__}")
        if child.parent_task_id not in (None, task_id):
            raise InvalidRequest(f"children[{number}].parent_task_id", "must be omitted or be the id of this task")
        adopted.append(replace(child, parent_task_id=task_id, parent_fencing_token=parent.fencing_token))
    return adopted
