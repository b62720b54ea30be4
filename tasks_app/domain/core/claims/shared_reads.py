"""Lets the reads of several queues share their round trips.

A `Read` is a generator that yields the queries of each round trip, receives their rows, and returns its result.
"""

from collections.abc import Generator, Sequence
from itertools import chain, islice
from typing import Any, TypeVar

from tasks_app.databases.dialect import Query
from tasks_app.databases.transactions import Tx

T = TypeVar("T")
Read = Generator[Sequence[Query], list[list[tuple[Any, ...]]], T]

_READS_PER_PACKET = 100  # keeps a packet within the database's size limit


def run_together[T](tx: Tx, reads: Sequence[Read[T]]) -> list[T]:
    """Returns the results in the order in which the reads end. Each must yield at least once."""
    results: list[T] = []
    waiting = [(read, next(read)) for read in reads]
    while waiting:
        sent, waiting = waiting[:_READS_PER_PACKET], waiting[_READS_PER_PACKET:]
        rows = iter(tx.queries(*chain.from_iterable(queries for _, queries in sent)))
        for read, queries in sent:
            own_rows = list(islice(rows, len(queries)))
            try:
                next_queries = read.send(own_rows)
            except StopIteration as end:
                results.append(end.value)
            else:
                waiting.append((read, next_queries))
    return results
