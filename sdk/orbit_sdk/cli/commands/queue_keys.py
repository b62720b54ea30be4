"""`orbit queue keys`, `set-key`, `pause-key` and `resume-key`: the fairness keys of a queue."""

from typing import Annotated, Any

from typer import Argument, BadParameter, Option

from orbit_sdk.cli.limit_options import parse_count, parse_rate
from orbit_sdk.cli.options import Cursor, Limit, QueueName
from orbit_sdk.cli.session import session
from orbit_sdk.cli.tables import cell_text
from orbit_sdk.client.blocking import UNSET
from orbit_sdk.contract.limits import KEY_WEIGHT_MAX, KEY_WEIGHT_MIN
from orbit_sdk.encoding.names import checked_name
from orbit_sdk.models.queues import Queue, QueueKey
from orbit_sdk.models.rates import rate_text

KeyName = Annotated[str, Argument(metavar="KEY", help="The fairness key.")]
_HEADERS = ("key", "paused", "weight", "max running", "start rate", "waiting", "running", "oldest wait")


def keys(queue: QueueName, limit: Limit = 50, cursor: Cursor = None) -> None:
    """List one page of the fairness keys that have settings, a hold, or waiting or running tasks."""
    defaults = session.client.get_queue(queue)
    page = session.one_page.list_queue_keys(queue, page_size=limit, cursor=cursor)
    session.show_page(_HEADERS, (_row(key, defaults) for key in page))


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
    defaults = session.client.get_queue(queue)
    session.show_table(_HEADERS, [_row(_change(queue, key, **changes), defaults)])


def pause_key(queue: QueueName, key: KeyName) -> None:
    """Stop starting the tasks of a fairness key. The queue still accepts new ones."""
    paused_key = _change(queue, key, paused=True)
    session.show(f"{cell_text(paused_key.key)} is paused")
    if not (paused_key.ready or paused_key.running):
        session.warn(f"{paused_key.key} has no ready or running tasks. If you mistyped it, undo this with resume-key.")


def resume_key(queue: QueueName, key: KeyName) -> None:
    """Resume a paused fairness key."""
    session.show(f"{cell_text(_change(queue, key, paused=False).key)} is resumed")


def hold_note(held: Queue | QueueKey) -> str:
    """Return a note on the hold of a queue or key, to append to its state, or "" if it has none."""
    return "" if held.held_until is None else f" (held until {cell_text(held.held_until)})"


def _change(queue: str, key: str, **changes: Any) -> QueueKey:
    checked_name(key, "KEY")
    return session.client.set_queue_key(queue, key, **changes)


def _row(key: QueueKey, queue: Queue) -> tuple[object, ...]:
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
