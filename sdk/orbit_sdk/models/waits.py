"""Describes in words what ends a task's wait."""

from collections.abc import Iterable


def describe_wait(signals: Iterable[str], *, children: bool, until: str | None = None) -> str:
    conditions = [f"signal {name}" for name in signals]
    if children:
        conditions.append("its child tasks")
    if until is not None:
        conditions.append(f"the time {until}")
    return " or ".join(conditions)
