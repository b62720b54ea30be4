"""Writes the values that need no escaping into a statement, because the drivers take several times as long for them.

Nearly all of Orbit's values are NULL, integers, ids and names of states.
"""

from collections.abc import Mapping, Sequence
from typing import TypeAlias

Parameters: TypeAlias = Sequence[object] | Mapping[str, object] | None


def with_plain_values(query: str, args: Parameters) -> tuple[str, Parameters]:
    """Returns an equivalent query, and the values that are left to the driver."""
    if type(args) is not list:
        return query, args
    each_percent_is_a_placeholder = query.count("%") == query.count("%s") == len(args)
    if not each_percent_is_a_placeholder:
        return query, args
    written: list[object] = []
    left = []
    for value in args:
        if type(value) is int and value >= 0:  # After a minus sign, another one would begin a comment.
            written.append(value)
        elif value is None:
            written.append("NULL")
        elif type(value) is str and value.isascii() and value.encode().isalnum():
            written.append(f"'{value}'")
        else:
            written.append("%s")
            left.append(value)
    return query % tuple(written), left or None
