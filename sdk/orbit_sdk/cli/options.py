"""Options that commands of several groups take, and the limits of queues and fairness keys."""

import math
import re
from threading import TIMEOUT_MAX
from typing import Annotated

from typer import Argument, BadParameter, Option

from orbit_sdk.client.blocking import UNSET, Unset
from orbit_sdk.models.queues import RATE_FORM, StartRate, read_rate

_NO_LIMIT = "none"
_COUNT = re.compile(r"\d{1,18}", re.ASCII)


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
HandlerFilter = Annotated[str | None, Option(help="Only tasks with this name, without @VERSION.")]
Yes = Annotated[bool, Option("--yes", "-y", help="Do not ask for confirmation.")]
Reason = Annotated[str, Option(help="Reason to record in the audit log.")]
Revision = Annotated[str | None, Option(help="Expected revision (default: the current one).")]
Limit = Annotated[int, Option(min=1, max=200)]
Cursor = Annotated[str | None, Option(help="Cursor from the previous page.")]
SkipChangedCalls = Annotated[
    bool,
    Option("--skip-changed-calls", help="Count a workflow's changed call as the earlier one, and do not make it."),
]
NewPriority = Annotated[int | None, Option(help="New priority (default: unchanged).")]


def parse_count(text: str | None, option: str) -> int | None | Unset:
    """UNSET keeps the limit, and None removes it."""
    if text is None:
        return UNSET
    text = text.strip().lower()
    if text == _NO_LIMIT:
        return None
    if _COUNT.fullmatch(text) is None:
        raise BadParameter(f"must be a whole number of 0 or more, or {_NO_LIMIT}", param_hint=option)
    return int(text)


def parse_rate(text: str | None, option: str) -> StartRate | None | Unset:
    if text is None:
        return UNSET
    if text.strip().lower() == _NO_LIMIT:
        return None
    rate = read_rate(text)
    if rate is None:
        raise BadParameter(f"must be {RATE_FORM}, or {_NO_LIMIT}", param_hint=option)
    return rate
