"""`orbit status` and `orbit queue …`: queues and their fairness keys."""

import time
from contextlib import suppress
from itertools import starmap
from typing import Annotated, Any

from rich.text import Text
from typer import Argument, BadParameter, Option, Typer
lazy from rich.live import Live

from orbit_sdk.cli.invocation import cell_text, invocation, render_table
from orbit_sdk.cli.options import Cursor, Limit, QueueName, checked_duration, parse_count, parse_rate
from orbit_sdk.client.blocking import UNSET
from orbit_sdk.contract.limits import KEY_WEIGHT_MAX, KEY_WEIGHT_MIN
from orbit_sdk.encoding.names import checked_name
from orbit_sdk.errors import PermissionDenied
from orbit_sdk.models.queues import Queue, QueueKey, QueueStats, rate_text
from orbit_sdk.states import TaskState

app = Typer(help="Manage queues and their fairness keys.", no_args_is_help=True)

_COUNTS = ("waiting", "scheduled", "reserved", "running", "unknown", "failed")
STATUS_HEADERS = ("queue", *_COUNTS, "oldest wait", "wait reason")
_LIST_HEADERS = ("queue", "id", "paused", "max unfinished", "max running", "weight", "default priority", "start rate")
_LIMIT_HEADERS = ("queue", "max unfinished", "max running", "start rate", "key max running", "key start rate")
Rate = Annotated[str | None, Option(metavar="RATE", help="Task starts in the queue, such as 100/1m.")]
KeyMaxRunning = Annotated[str | None, Option(metavar="N", help="Running tasks of each fairness key.")]
KeyRate = Annotated[str | None, Option(metavar="RATE", help="Task starts of each fairness key, such as 100/1m.")]
Status = list[tuple[Queue, QueueStats]]

KeyName = Annotated[str, Argument(metavar="KEY", help="The fairness key.")]
# The columns of a fairness key.
_HEADERS = ("key", "paused", "weight", "max running", "start rate", "waiting", "running", "oldest wait")


def status(
    by_priority: Annotated[bool, Option("--by-priority", help="Backlog per priority, most urgent first.")] = False,
    watch: Annotated[bool, Option("--watch", help="Refresh until you press Ctrl-C.")] = False,
    queue: Annotated[list[str] | None, Option(help="Show only this queue. Can be repeated.")] = None,
    every: Annotated[
        float, Option(min=0.2, callback=checked_duration, metavar="SECONDS", help="The refresh interval of --watch.")
    ] = 2.0,
) -> None:
    """Show how many tasks are in each queue."""
    if watch and (invocation.json or not invocation.console.is_terminal):
        raise BadParameter("--watch needs a terminal")
    found = _read_status(queue, by_priority)
    if watch:
        # Use the alternate screen, like `top`, so that the terminal is restored. The last status is then printed.
        with suppress(KeyboardInterrupt), Live(console=invocation.console, screen=True, auto_refresh=False) as live:
            while True:
                table = render_table(STATUS_HEADERS, starmap(_row, found), width=invocation.console.width)
                live.update(Text(_backlogs(found)) if by_priority else table, refresh=True)
                time.sleep(every)
                found = _read_status(queue, by_priority)
    data = {"items": [{"queue": listed.raw, "stats": stats.raw} for listed, stats in found]}
    if by_priority:
        invocation.show(_backlogs(found), data=data)
    else:
        invocation.show_table(STATUS_HEADERS, starmap(_row, found), data=data)
    if not queue:
        _warn_of_halts()


def _warn_of_halts() -> None:
    """Warn if a sequence is halted. It has work left even if no task is unfinished, so the counts would mislead."""
    try:
        halt = next(iter(invocation.client.list_halted_sequences(page_size=1)), None)
    except PermissionDenied:  # The credential cannot read tasks.
        return
    if halt is not None:
        command = f"{invocation.program} sequence halted"
        invocation.warn(f"the sequence {halt.sequence_key} is halted; `{command}` lists all that are")


def _read_status(names: list[str] | None, by_priority: bool) -> Status:
    client = invocation.client
    queues = [client.get_queue(name) for name in names] if names else client.list_queues(page_size=200)
    return [(queue, _read_stats(queue, by_priority)) for queue in sorted(queues, key=lambda queue: queue.name)]


def _read_stats(queue: Queue, by_priority: bool) -> QueueStats:
    """Fetch a queue's statistics. Counting finished tasks is slow, so skip those that the output does not show.

    `--by-priority` shows none, so it names an unfinished state, which makes the server count no finished tasks.
    """
    if invocation.json:
        return invocation.client.queue_stats(queue.queue_id)
    counted_state = TaskState.READY if by_priority else TaskState.FAILED
    return invocation.client.queue_stats(queue.queue_id, states=[counted_state])


def _backlogs(found: Status) -> str:
    lines = []
    for queue, stats in found:
        backlogs = [f"P{priority}={count}" for priority, count in stats.backlog_by_priority.items() if count]
        lines.append(f"{queue.name}: {' '.join(backlogs) or 'empty'}")
    return "\n".join(lines)


def _row(queue: Queue, stats: QueueStats) -> tuple[object, ...]:
    counts = stats.counts
    oldest = max(stats.oldest_waiting_ms_by_priority.values(), default=0)
    return (
        queue.name + (" (paused)" if queue.paused else "") + hold_note(queue),
        counts.get(TaskState.READY, 0),
        counts.get(TaskState.SCHEDULED, 0),
        stats.reserved,
        stats.running,
        counts.get(TaskState.UNKNOWN, 0),
        counts.get(TaskState.FAILED, 0),
        f"{oldest / 1000:.1f} s" if oldest else "-",
        None if stats.head_waiting is None else stats.head_waiting.reason,
    )


@app.command("list")
def list_(limit: Limit = 200, cursor: Cursor = None) -> None:
    """List one page of queues."""
    rows = [
        (
            queue.name,
            queue.queue_id,
            "yes" if queue.paused else f"no{hold_note(queue)}",  # A hold makes no difference during a pause.
            queue.max_unfinished,
            queue.max_running,
            queue.weight,
            queue.default_priority,
            rate_text(queue.start_rate),
        )
        for queue in invocation.one_page.list_queues(page_size=limit, cursor=cursor)
    ]
    invocation.show_page(_LIST_HEADERS, rows)


@app.command()
def create(
    name: str,
    max_unfinished: Annotated[int | None, Option(min=0)] = None,
    max_running: Annotated[int | None, Option(min=0)] = None,
    weight: Annotated[int | None, Option(help="Scheduling weight (STRICT namespaces).")] = None,
    default_priority: Annotated[int | None, Option(help="Default task priority (STRICT namespaces).")] = None,
    start_rate: Rate = None,
    key_max_running: KeyMaxRunning = None,
    key_start_rate: KeyRate = None,
) -> None:
    """Create a queue."""
    queue = invocation.client.create_queue(
        name,
        max_unfinished=max_unfinished,
        max_running=max_running,
        weight=weight,
        default_priority=default_priority,
        **_given_limits(start_rate=start_rate, key_max_running=key_max_running, key_start_rate=key_start_rate),
    )
    invocation.show(f"{queue.queue_id} {queue.name}")


@app.command()
def limits(
    queue: QueueName,
    max_unfinished: Annotated[str | None, Option(metavar="N", help="Unfinished tasks in the queue.")] = None,
    max_running: Annotated[str | None, Option(metavar="N", help="Running tasks in the queue.")] = None,
    start_rate: Rate = None,
    key_max_running: KeyMaxRunning = None,
    key_start_rate: KeyRate = None,
) -> None:
    """Show a queue's limits, or change those that you pass. The value none removes a limit."""
    changes = _given_limits(
        max_unfinished=max_unfinished,
        max_running=max_running,
        start_rate=start_rate,
        key_max_running=key_max_running,
        key_start_rate=key_start_rate,
    )
    found = invocation.client.get_queue(queue)
    if changes:
        found = invocation.client.update_queue(found.queue_id, found.revision, **changes)
    of_queue = (found.max_unfinished, found.max_running, rate_text(found.start_rate))
    of_each_key = (found.key_max_running, rate_text(found.key_start_rate))
    invocation.show_table(_LIMIT_HEADERS, [(found.name, *of_queue, *of_each_key)])


def _given_limits(**options: str | None) -> dict[str, Any]:
    given = {}
    for name, text in options.items():
        parse = parse_rate if name.endswith("_rate") else parse_count
        value = parse(text, "--" + name.replace("_", "-"))
        if value is not UNSET:
            given[name] = value
    return given


@app.command()
def pause(
    queue: QueueName, reason: Annotated[str | None, Option(help="Reason to show with the paused queue.")] = None
) -> None:
    """Stop starting tasks. The queue still accepts new ones."""
    paused = invocation.client.pause_queue(queue, reason=reason)
    invocation.show(f"{paused.name} is paused")


@app.command()
def resume(queue: QueueName) -> None:
    """Resume a paused queue."""
    resumed = invocation.client.resume_queue(queue)
    invocation.show(f"{resumed.name} is running{hold_note(resumed)}")


@app.command("lift-hold")
def lift_hold(
    queue: QueueName, key: Annotated[str | None, Option(help="Lift the hold of this fairness key instead.")] = None
) -> None:
    """End the hold that a snoozed task has put on a queue."""
    lifted = invocation.client.lift_hold(queue, key=key)
    invocation.show(f"{cell_text(key or lifted.name)} is not held")


@app.command()
def delete(queue: QueueName) -> None:
    """Delete an empty queue. Its finished tasks stay, and you can create it again."""
    deleted = invocation.client.delete_queue(queue)
    invocation.show(f"{deleted.name} ({deleted.queue_id}) is deleted")


@app.command()
def keys(queue: QueueName, limit: Limit = 50, cursor: Cursor = None) -> None:
    """List one page of the fairness keys that have settings, a hold, or waiting or running tasks."""
    defaults = invocation.client.get_queue(queue)
    page = invocation.one_page.list_queue_keys(queue, page_size=limit, cursor=cursor)
    invocation.show_page(_HEADERS, (_key_row(key, defaults) for key in page))


@app.command("set-key")
def set_key(
    queue: QueueName,
    key: KeyName,
    weight: Annotated[
        int | None, Option(min=KEY_WEIGHT_MIN, max=KEY_WEIGHT_MAX, help="The key's share of the slots.")
    ] = None,
    max_running: Annotated[
        str | None, Option(metavar="N", help="Running tasks; none uses the queue's --key-max-running.")
    ] = None,
    start_rate: Annotated[
        str | None, Option(metavar="RATE", help="Such as 100/1m; none uses the queue's --key-start-rate.")
    ] = None,
) -> None:
    """Change the settings of a fairness key. Omitted ones stay unchanged."""
    option_values = {
        "weight": UNSET if weight is None else weight,
        "max_running": parse_count(max_running, "--max-running"),
        "start_rate": parse_rate(start_rate, "--start-rate"),
    }
    changes = {name: value for name, value in option_values.items() if value is not UNSET}
    if not changes:
        raise BadParameter("pass --weight, --max-running or --start-rate")
    checked_name(key, "KEY")
    defaults = invocation.client.get_queue(queue)
    invocation.show_table(_HEADERS, [_key_row(_change(queue, key, **changes), defaults)])


@app.command("pause-key")
def pause_key(queue: QueueName, key: KeyName) -> None:
    """Stop starting the tasks of a fairness key. The queue still accepts new ones."""
    paused_key = _change(queue, key, paused=True)
    invocation.show(f"{cell_text(paused_key.key)} is paused")
    if not (paused_key.ready or paused_key.running):
        invocation.warn(
            f"{paused_key.key} has no ready or running tasks. If you mistyped it, undo this with resume-key."
        )


@app.command("resume-key")
def resume_key(queue: QueueName, key: KeyName) -> None:
    """Resume a paused fairness key."""
    invocation.show(f"{cell_text(_change(queue, key, paused=False).key)} is resumed")


def hold_note(held: Queue | QueueKey) -> str:
    return "" if held.held_until is None else f" (held until {cell_text(held.held_until)})"


def _change(queue: str, key: str, **changes: Any) -> QueueKey:
    checked_name(key, "KEY")
    return invocation.client.set_queue_key(queue, key, **changes)


def _key_row(key: QueueKey, queue: Queue) -> tuple[object, ...]:
    return (
        key.key,
        "yes" if key.paused else "no" + hold_note(key),
        key.weight,
        _limit(key.max_running, queue.key_max_running),
        _limit(rate_text(key.start_rate), rate_text(queue.key_start_rate)),
        key.ready,
        key.running,
        None if key.oldest_waiting_ms is None else f"{key.oldest_waiting_ms / 1000:.1f} s",
    )


def _limit(own: int | str | None, inherited: int | str | None) -> int | str | None:
    return f"{inherited} (queue)" if own is None and inherited is not None else own
