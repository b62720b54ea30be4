"""Which of a worker's threads runs a job."""

import threading
from functools import partial

from orbit_sdk.worker.running.runners import ThreadPool
from tests.support.waiting import eventually

THREADS = 3


def test_lone_jobs_after_a_burst_use_one_thread() -> None:
    pool, used = ThreadPool(THREADS, name="test"), []
    for _ in range(THREADS):
        pool.submit(lambda: None, busy=THREADS)

    for _ in range(THREADS):
        eventually(lambda: len(pool._idle_inboxes) == THREADS)
        pool.submit(lambda: used.append(threading.current_thread()), busy=1)
    pool.stop(timeout=60)

    assert used == [used[0]] * THREADS
    assert not used[0].is_alive()


def test_jobs_that_find_no_idle_thread_run_in_order() -> None:
    pool, ran, gate = ThreadPool(1, name="test"), list[int](), threading.Event()

    def block() -> None:
        gate.wait(60)

    pool.submit(block, busy=1)
    for number in range(3):
        pool.submit(partial(ran.append, number), busy=number + 2)
    gate.set()
    pool.stop(timeout=60)

    assert ran == [0, 1, 2]
