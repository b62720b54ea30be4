"""`orbit call`, `orbit submit` and `orbit batch`: submit tasks."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Annotated

from typer import Argument, BadParameter, Exit, Option

from orbit_sdk.cli.commands.tasks import wait_and_exit
from orbit_sdk.cli.documents import parse_json, read_batch_file, read_task_file
from orbit_sdk.cli.loading import load_task
from orbit_sdk.cli.options import checked_wait
from orbit_sdk.cli.session import ExitCode, session
from orbit_sdk.models.batches import BatchItemResult
from orbit_sdk.models.tasks import SubmitTask
from orbit_sdk.states import BatchStatus

Key = Annotated[str | None, Option("--key", help="Idempotency key. Store it, and reuse it when you retry.")]
Wait = Annotated[
    float | None, Option("--wait", min=0, callback=checked_wait, metavar="SECONDS", help="Wait for the task to finish.")
]
TaskFile = Annotated[Path, Option("-f", "--file", help="JSON file to read; - reads standard input.")]
BATCH_HEADERS = ("status", "task", "code", "message")


def call(
    task: Annotated[str, Argument(metavar="MODULE.TASK", help="A function decorated with @app.task.")],
    args: Annotated[str, Option(help="Positional arguments, as a JSON array.")] = "[]",
    kwargs: Annotated[str, Option(help="Keyword arguments, as a JSON object.")] = "{}",
    priority: Annotated[int | None, Option(help="Task priority; larger is more urgent.")] = None,
    delay_ms: Annotated[int | None, Option(help="Delay before the task can start.")] = None,
    key: Key = None,
    wait: Wait = None,
) -> None:
    """Submit an App task with arguments."""
    if key is None:
        raise BadParameter("--key is required: choose an idempotency key, and reuse it when you retry")
    found = load_task(task)
    positional, named = parse_json(args, "--args"), parse_json(kwargs, "--kwargs")
    if not isinstance(positional, list) or not isinstance(named, dict):
        raise BadParameter("--args must be a JSON array and --kwargs a JSON object")
    found.app.config.checked_priority(priority, "--priority")
    try:
        request = found.request(positional, named, priority=priority)
    except TypeError as error:
        raise BadParameter(f"{task}: {error}") from None
    _submit(key, replace(request, delay_ms=delay_ms), wait)


def submit(file: TaskFile, key: Key = None, wait: Wait = None) -> None:
    """Submit a task from a file.

    The file holds the API's task object, with `queue` (a name) or `queue_id`.
    """
    _submit(*read_task_file(file, key), wait)


def _submit(key: str, task: SubmitTask, wait: float | None) -> None:
    accepted = session.client.submit_task(key, task)
    if wait is None or not session.json:
        again = " (deduplicated: the key was already used for this task)" if accepted.deduplicated else ""
        session.show(f"accepted {accepted.task_id}{again}")
    if wait is not None:
        wait_and_exit(accepted.task_id, wait)


def batch(file: TaskFile) -> None:
    """Submit 1 to 32 independent tasks from a file.

    The file is a JSON list, or has one item on each line.

    Each task has its own result. Exits with 0 if all were accepted, 1 if some were rejected, or 3 if some are unknown
    or were not attempted. After exit code 3, submit the same file again.
    """
    items = read_batch_file(file)
    results = session.client.submit_tasks(items).items
    session.show_table(("key", *BATCH_HEADERS), [(items[result.index].key, *batch_row(result)) for result in results])
    raise Exit(batch_exit_code(results))


def batch_row(item: BatchItemResult) -> tuple[object, ...]:
    if item.error is not None:
        return item.status, None, item.error.code, item.error.message
    assert item.receipt is not None
    return item.status, item.receipt.task_id, "deduplicated" if item.receipt.deduplicated else "", ""


def batch_exit_code(items: Sequence[BatchItemResult]) -> ExitCode:
    if any(item.to_repeat for item in items):
        return ExitCode.UNKNOWN
    return ExitCode.REFUSED if any(item.status is BatchStatus.REJECTED for item in items) else ExitCode.OK
