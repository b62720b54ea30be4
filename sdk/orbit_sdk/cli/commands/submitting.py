"""`orbit call`, `orbit submit` and `orbit batch`: submit tasks."""

from collections.abc import Sequence
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Annotated, Any

from typer import Argument, BadParameter, Exit, Option

from orbit_sdk.cli.commands.tasks import wait_and_exit
from orbit_sdk.cli.documents import parse_json, read_batch_file, read_task_file
from orbit_sdk.cli.invocation import ExitCode, invocation
from orbit_sdk.cli.loading import load_task
from orbit_sdk.cli.options import checked_wait
from orbit_sdk.contract.limits import DEBOUNCE_WAIT_MS_MAX, HORIZON_MS_MAX
from orbit_sdk.encoding.names import checked_name
from orbit_sdk.encoding.wire import without_none
from orbit_sdk.models.batches import BatchItemResult
from orbit_sdk.models.debounce import Debounce
from orbit_sdk.models.tasks import SubmitTask
from orbit_sdk.states import BatchStatus

Key = Annotated[str | None, Option("--key", help="Idempotency key. Store it, and reuse it when you retry.")]
Wait = Annotated[
    float | None, Option("--wait", min=0, callback=checked_wait, metavar="SECONDS", help="Wait for the task to finish.")
]
TaskFile = Annotated[Path, Option("-f", "--file", help="JSON file to read; - reads standard input.")]
FairnessKey = Annotated[str | None, Option(help="The customer or other group that the task runs for.")]
DebounceKey = Annotated[str | None, Option(help="Replace the task with this debounce key that has not started.")]
DebounceWaitMs = Annotated[
    int | None, Option(min=1, max=DEBOUNCE_WAIT_MS_MAX, help="Delay before the debounced task can start.")
]
DebounceMaxWaitMs = Annotated[
    int | None, Option(min=1, max=HORIZON_MS_MAX, help="Longest delay, counted from the first task of a burst.")
]
UniqueKey = Annotated[str | None, Option(help="Create no task while one with this unique key is unfinished.")]
BATCH_HEADERS = ("status", "task", "code", "message")


def call(
    task: Annotated[str, Argument(metavar="MODULE.TASK", help="A function decorated with @app.task.")],
    args: Annotated[str, Option(help="Positional arguments, as a JSON array.")] = "[]",
    kwargs: Annotated[str, Option(help="Keyword arguments, as a JSON object.")] = "{}",
    priority: Annotated[int | None, Option(help="Task priority; larger is more urgent.")] = None,
    delay_ms: Annotated[int | None, Option(help="Delay before the task can start.")] = None,
    key: Key = None,
    wait: Wait = None,
    fairness_key: FairnessKey = None,
    debounce_key: DebounceKey = None,
    debounce_wait_ms: DebounceWaitMs = None,
    debounce_max_wait_ms: DebounceMaxWaitMs = None,
    unique_key: UniqueKey = None,
) -> None:
    """Submit an App task with arguments."""
    if key is None:
        raise BadParameter("--key is required: choose an idempotency key, and reuse it when you retry")
    options = _key_options(fairness_key, debounce_key, debounce_wait_ms, debounce_max_wait_ms)
    if unique_key is not None:
        options["unique"] = checked_name(unique_key, "--unique-key")
    app_task = load_task(task)
    positional, named = parse_json(args, "--args"), parse_json(kwargs, "--kwargs")
    if not isinstance(positional, list) or not isinstance(named, dict):
        raise BadParameter("--args must be a JSON array and --kwargs a JSON object")
    app_task.app.config.checked_priority(priority, "--priority")
    try:
        request = app_task.request(positional, named, priority=priority, **options)
    except TypeError as error:
        raise BadParameter(f"{task}: {error}") from None
    _submit(key, replace(request, delay_ms=delay_ms), wait)


def submit(
    file: TaskFile,
    key: Key = None,
    wait: Wait = None,
    fairness_key: FairnessKey = None,
    debounce_key: DebounceKey = None,
    debounce_wait_ms: DebounceWaitMs = None,
    debounce_max_wait_ms: DebounceMaxWaitMs = None,
    unique_key: UniqueKey = None,
    tag: Annotated[list[str] | None, Option(help="Add a tag to those in the file. Can be repeated.")] = None,
    sequence_key: Annotated[str | None, Option(help="Run after the earlier tasks with this sequence key.")] = None,
    sequence_on_failure: Annotated[
        str | None, Option(metavar="halt|continue", help="What the sequence does if this task fails (default: halt).")
    ] = None,
) -> None:
    """Submit a task from a file.

    The file holds the API's task object, with `queue` (a name) or `queue_id`. The fairness, debounce, unique and
    sequence options replace those in the file.
    """
    options = _key_options(fairness_key, debounce_key, debounce_wait_ms, debounce_max_wait_ms)
    if unique_key is not None:
        options["unique_key"] = checked_name(unique_key, "--unique-key")
    if sequence_key is not None:
        options["sequence_key"] = checked_name(sequence_key, "--sequence-key")
    if sequence_on_failure is not None:
        options["sequence_on_failure"] = sequence_on_failure.lower()
    key, task = read_task_file(file, key)
    _submit(key, replace(task, tags=(*task.tags, *(tag or ())), **options), wait)


def _key_options(
    fairness_key: str | None, debounce_key: str | None, wait_ms: int | None, max_wait_ms: int | None
) -> dict[str, Any]:
    if fairness_key is not None:
        checked_name(fairness_key, "--fairness-key")
    debounce = None
    if debounce_key is not None and wait_ms is not None:
        if max_wait_ms is not None and max_wait_ms < wait_ms:
            raise BadParameter("--debounce-max-wait-ms must be at least --debounce-wait-ms")
        max_wait = None if max_wait_ms is None else timedelta(milliseconds=max_wait_ms)
        debounce = Debounce(checked_name(debounce_key, "--debounce-key"), timedelta(milliseconds=wait_ms), max_wait)
    elif (debounce_key, wait_ms, max_wait_ms) != (None, None, None):
        raise BadParameter("to debounce a task, pass both --debounce-key and --debounce-wait-ms")
    return without_none({"fairness_key": fairness_key, "debounce": debounce})


def _submit(key: str, task: SubmitTask, wait: float | None) -> None:
    accepted = invocation.client.submit_task(key, task)
    # With both --wait and --json, the finished task must be the only JSON document in the output.
    if wait is None or not invocation.json:
        repeated_key = "the key" if task.unique_key is None else "the key or the unique key"
        note = f" (deduplicated: {repeated_key} was already used for this task)" if accepted.deduplicated else ""
        invocation.show(f"accepted {accepted.task_id}{note}")
    if wait is not None:
        wait_and_exit(accepted.task_id, wait)


def batch(file: TaskFile) -> None:
    """Submit 1 to 32 independent tasks from a file.

    The file is a JSON list, or has one item on each line.

    Each task has its own result. Exits with 0 if all were accepted, 1 if some were rejected, or 3 if some are unknown
    or were not attempted. After exit code 3, submit the same file again.
    """
    items = read_batch_file(file)
    results = invocation.client.submit_tasks(items).items
    invocation.show_table(
        ("key", *BATCH_HEADERS), [(items[result.index].key, *batch_row(result)) for result in results]
    )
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
