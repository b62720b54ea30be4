"""CHECK constraints that several tables share, each named after what it guarantees.

Migrations call these too: each function must always return the same condition for the same arguments.
"""

from collections.abc import Iterable

from django.db.models import CheckConstraint, Q

from tasks_app import limits


def check(name: str, condition: Q) -> CheckConstraint:
    return CheckConstraint(name=name, condition=condition)


def at_least(name: str, column: str, minimum: int, *, null: bool = False) -> CheckConstraint:
    rule = Q(**{f"{column}__gte": minimum})
    return CheckConstraint(name=name, condition=rule | Q(**{f"{column}__isnull": True}) if null else rule)


def in_range(name: str, column: str, minimum: int, maximum: int, *, null: bool = False) -> CheckConstraint:
    rule = Q(**{f"{column}__gte": minimum, f"{column}__lte": maximum})
    return CheckConstraint(name=name, condition=rule | Q(**{f"{column}__isnull": True}) if null else rule)


def not_empty(name: str, column: str) -> CheckConstraint:
    return CheckConstraint(name=name, condition=~Q(**{column: ""}))


def is_member(name: str, column: str, values: Iterable[str]) -> CheckConstraint:
    return CheckConstraint(name=name, condition=Q(**{f"{column}__in": list(values)}))


def exactly_when(name: str, column: str, *, condition: Q) -> CheckConstraint:
    """Requires the column to be set if the condition holds, and NULL otherwise."""
    is_set = Q(**{f"{column}__isnull": False})
    return CheckConstraint(name=name, condition=(is_set & condition) | (~is_set & ~condition))


def only_when(name: str, column: str, *, condition: Q) -> CheckConstraint:
    return CheckConstraint(name=name, condition=Q(**{f"{column}__isnull": True}) | condition)


def bucket_is_whole(name: str, prefix: str = "") -> CheckConstraint:
    """Requires a rate limit to have either both of its numbers, each in range, or neither.

    "Is set" is checked separately from the range: a CHECK passes if it evaluates to NULL, as `NULL >= 1` does.
    """
    starts, per_ms = f"{prefix}start_rate_starts", f"{prefix}start_rate_per_ms"
    neither = {f"{starts}__isnull": True, f"{per_ms}__isnull": True}
    both = {
        f"{starts}__isnull": False,
        f"{per_ms}__isnull": False,
        f"{starts}__gte": 1,
        f"{starts}__lte": limits.START_RATE_STARTS_MAX,
        f"{per_ms}__gte": 1,
        f"{per_ms}__lte": limits.START_RATE_PER_MS_MAX,
    }
    return check(name, Q(**neither) | Q(**both))
