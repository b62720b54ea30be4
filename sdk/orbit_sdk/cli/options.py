"""Options that commands of several groups take."""

import math
from threading import TIMEOUT_MAX
from typing import Annotated

from typer import Argument, BadParameter, Option


def normalized_id(value: str) -> str:
    """Accept an id in upper case, or with the line end of the file that it came from."""
    return value.strip().lower()


def checked_wait(seconds: float | None) -> float | None:
    """Refuse NaN, which passes every range check. Infinity means no limit."""
    if seconds is not None and math.isnan(seconds):
        raise BadParameter("must be a number of seconds")
    return seconds


def checked_duration(seconds: float) -> float:
    """Refuse NaN, and durations that are too long for the operating system's timers."""
    if not seconds < TIMEOUT_MAX:
        raise BadParameter(f"must be a number of seconds below {TIMEOUT_MAX:.0f}")
    return seconds


def one_tag(given: list[str] | None) -> str | None:
    """Refuse a repeated `--tag`. Otherwise only the last would count, and a command would select too many tasks."""
    if given and len(given) > 1:
        raise BadParameter("a filter takes only one tag", param_hint="--tag")
    return given[0] if given else None


Key = Annotated[str, Option(help="Idempotency key.")]
Queue = Annotated[str | None, Option(help="Queue name or ID.")]
QueueName = Annotated[str, Argument(metavar="QUEUE", help="Queue name or ID.")]
FairnessKeyFilter = Annotated[str | None, Option(help="Only tasks with this fairness key.")]
Children = Annotated[
    bool | None,
    Option(
        "--children/--no-children",
        "--tree/--no-tree",
        help="Whether to also cancel the descendants, as it does by default.",
        show_default=False,
    ),
]
TagFilter = Annotated[list[str] | None, Option("--tag", help="Only tasks with this tag.")]
Limit = Annotated[int, Option(min=1, max=200)]
Cursor = Annotated[str | None, Option(help="Cursor from the previous page.")]
NewPriority = Annotated[int | None, Option(help="New priority (default: unchanged).")]
