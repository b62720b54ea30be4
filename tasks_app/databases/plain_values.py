"""Writes the values that need no escaping directly into a statement, which is several times faster than the drivers.

Nearly all of Orbit's values are NULL, integers, ids and names of states. The others remain parameters. A query is left
alone unless its parameters are a list, and each of its `%` signs is the placeholder of one.
"""

from collections.abc import Mapping, Sequence

type Parameters = Sequence[object] | Mapping[str, object] | None


def with_plain_values(query: str, args: Parameters) -> tuple[str, Parameters]:
    if type(args) is not list:
        return query, args
    each_percent_is_a_placeholder = query.count("%") == query.count("%s") == len(args)
    if not each_percent_is_a_placeholder:
        return query, args
    substitutions: list[object] = []
    for_driver = []
    for value in args:
        # A negative number is left to the driver: after a minus in the query, it would form `--`, an SQL comment.
        if type(value) is int and value >= 0:
            substitutions.append(value)
        elif value is None:
            substitutions.append("NULL")
        elif type(value) is str and value.isascii() and value.encode().isalnum():
            substitutions.append(f"'{value}'")
        else:
            substitutions.append("%s")
            for_driver.append(value)
    return query % tuple(substitutions), for_driver or None
