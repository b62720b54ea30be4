"""Renders a task as the `curl` and Python calls that would submit the same work again.

Both use the same idempotency key, so running them twice creates one task. The payload is passed exactly as it was sent.
"""

import json
import shlex
from typing import Any

from tasks_app.contract.limits import decode_tags
from tasks_app.contract.retries import mode_of
from tasks_app.contract.task_fields import stored_options
from tasks_app.models import Task
from tasks_app.states import RetryMode


def as_curl(task: Task) -> str:
    members = ", ".join(f"{json.dumps(name)}: {json.dumps(value)}" for name, value in _members(task).items())
    body = f'{{{members}, "payload": {task.payload}}}'
    return (
        'curl -sS --fail-with-body "$ORBIT_URL/v1/tasks" -H "Authorization: Bearer $ORBIT_TOKEN"'
        f" -H 'Content-Type: application/json' -H 'Idempotency-Key: {_key(task)}' --data-raw {shlex.quote(body)}"
    )


def as_python(task: Task) -> str:
    members = _members(task)
    retry = members.pop("retry", None)
    lines = [f"queue={members.pop('queue_id')!r}", *(f"{name}={value!r}" for name, value in members.items())]
    if retry is not None:
        method = retry.pop("mode").lower()
        lines.append(f"retry=RetryPolicy.{method}({', '.join(f'{name}={value}' for name, value in retry.items())})")
    lines.append(f"payload=decode({task.payload!r}, numbers=Numbers.LITERAL)")
    return "\n".join(
        (
            "from orbit_sdk import OrbitClient, RetryPolicy, SubmitTask",
            "from orbit_sdk.encoding.jsoncodec import Numbers, decode",
            "",
            "task = SubmitTask(",
            *(f"    {line}," for line in lines),
            ")",
            "with OrbitClient.from_env() as client:",
            f"    print(client.submit_task({_key(task)!r}, task))",
        )
    )


def _key(task: Task) -> str:
    return f"again-{task.task_id}"


def _members(task: Task) -> dict[str, Any]:
    """Omits the start time and the deadline, which are out of date."""
    members: dict[str, Any] = {
        "queue_id": task.queue_id,
        "handler": task.handler.handler,
        "handler_version": task.handler.handler_version,
        "payload_version": task.payload_version,
        "priority": task.priority,
    }
    members |= {name: value for name, value in stored_options(task).items() if value is not None}
    if task.resource is not None:
        members["resource_key"] = task.resource.resource_key
    if task.sequence_continues:
        members["sequence_on_failure"] = "continue"
    if task.tags:
        members["tags"] = list(decode_tags(task.tags))
    # The mode ON_REQUEST is stored as NEVER with a flag, so it takes both columns to tell the mode.
    if (mode := mode_of(task.retry_mode, task.retry_on_request)) != RetryMode.NEVER:
        numbers = ("max_attempts", "initial_backoff_ms", "max_backoff_ms", "multiplier")
        members["retry"] = {"mode": str(mode), **{name: getattr(task, name) for name in numbers}}
    return members
