"""Runs a worker's background jobs, such as the outbox relay, in threads."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

Job = Callable[[threading.Event], None]  # It runs until the event is set, and returns soon afterwards.


@contextmanager
def in_background(*jobs: Job, join_seconds: float | None = None) -> Iterator[None]:
    """Run `jobs` in threads for the duration of the block. Afterwards, wait up to `join_seconds` for each."""
    stopping = threading.Event()
    threads = [threading.Thread(target=job, args=(stopping,), daemon=True) for job in jobs]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        stopping.set()
        for thread in threads:
            thread.join(join_seconds)
