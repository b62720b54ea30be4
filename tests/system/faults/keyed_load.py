"""The fault run's fairness, debounce and unique keys: which tasks get them, and the operator who pauses keys."""

import itertools
import random
import threading
import time
from typing import Any

import httpx2

from tests.support.api import Api
from tests.system.faults.auditor import History
from tests.system.faults.parties import ANSWER_SECONDS

KEY_MAX_RUNNING = 3  # the default of a queue with limited keys
CUSTOMERS = 2_000  # most of them are idle at any moment, so their rows come and go
BLOCK = 16  # consecutive tasks with one key, so that a batch is enough to reach the key's limit
PAUSABLE = "paused 1", "paused 2"
EXCEPTIONS: dict[str, dict[str, Any]] = {
    "flood": {"max_running": 12, "start_rate": {"starts": 1_000, "per_ms": 1_000}},
    "heavy": {"weight": 5, "max_running": 6},
    "single": {"max_running": 1},
    "metered": {"start_rate": {"starts": 2, "per_ms": 800}},
}
# The keys of successive blocks. None is a different customer for each task, and "plain" has the queue's defaults.
BLOCKS = "flood", "metered", "paused 1", "flood", None, "single", "flood", "paused 2", "heavy", "plain", "flood", None
BLOCK_EVERY = 4  # the other blocks are left to the queues without key limits
BURSTS = 4  # debounce keys of a tenant; few, so that clients meet
WAIT_MS, MAX_WAIT_MS = 400, 1_500
# How many unique keys a call chooses from. Clients meet at the few, and the many are free even behind a backlog.
UNIQUE_KEYS = 3, 3, 100


def queue_defaults(tenant: int) -> dict[str, Any]:
    """Only one tenant has a default rate, because a queue with a rate starts its tasks by another path."""
    rate = {"key_start_rate": {"starts": 4, "per_ms": 500}} if tenant % 2 else {}
    return {"key_max_running": KEY_MAX_RUNNING, **rate}


def limited_key(number: int, dice: random.Random) -> str | None:
    """The key of a client's task with this number, if the task goes to the queue with limited keys."""
    turn, rest = divmod(number // BLOCK, BLOCK_EVERY)
    return None if rest else BLOCKS[turn % len(BLOCKS)] or customer(dice)


def customer(dice: random.Random) -> str:
    return f"customer {dice.randrange(CUSTOMERS)}"


def debounced(dice: random.Random) -> dict[str, Any]:
    """The members of a debounced task. The payload repeats the debounce, for the auditor."""
    burst = dice.randrange(BURSTS)
    debounce = {"key": f"burst {burst}", "wait_ms": WAIT_MS, **({"max_wait_ms": MAX_WAIT_MS} if burst % 2 else {})}
    return {"debounce": debounce, "payload": {"debounce": debounce}}


def unique(dice: random.Random, retry: dict[str, Any]) -> dict[str, Any]:
    """The members of a unique task. It may wait, be retried, become UNKNOWN, fail or expire while it holds its key."""
    kinds: list[dict[str, Any]] = [
        {"retry": retry},
        {"retry": retry, "delay_ms": 500, "expires_in_ms": dice.randrange(501, 1_500)},
        {"retry": {**retry, "max_attempts": 2}, "handler": "broken"},
        {"handler": "once"},
    ]
    # The priority takes it past the backlog, so that keys often change hands.
    return {"unique_key": f"unique {dice.randrange(dice.choice(UNIQUE_KEYS))}", "priority": 9, **dice.choice(kinds)}


class KeyOperator:
    """Sets the exceptions of a queue's keys, and logs each change before it is sent and after it is confirmed.

    `api` must wait for every answer. A request that was abandoned could take effect after a later one.
    """

    def __init__(self, api: Api, queue_id: str, history: History) -> None:
        self._api, self._queue_id, self._history = api, queue_id, history

    def set_limits(self, defaults: dict[str, Any]) -> None:
        """Before any task is submitted. These limits stay the same for the whole run."""
        for key, settings in EXCEPTIONS.items():
            self._set(key, settings)
        self._history.write("key limits", queue_id=self._queue_id, defaults=defaults, exceptions=EXCEPTIONS)

    def pause_in_turn(self, stopped: threading.Event, dice: random.Random) -> None:
        """A key may resume with another weight. No key is paused when this returns."""
        for key in itertools.cycle(PAUSABLE):
            self._set(key, {"paused": True})
            paused_at = time.time()
            stopped.wait(dice.uniform(1, 5))
            self._history.write("resuming", queue_id=self._queue_id, key=key, paused_at=paused_at)
            self._set(key, dice.choice([{}, {"paused": False, "weight": dice.randint(2, 100)}]))
            if stopped.is_set():
                return

    def _set(self, key: str, settings: dict[str, Any]) -> None:
        deadline = time.monotonic() + ANSWER_SECONDS
        while time.monotonic() < deadline:
            try:
                answer = self._api.post(f"/v1/queues/{self._queue_id}/keys", {"key": key, **settings})
            except httpx2.HTTPError:
                time.sleep(0.1)
                continue
            if answer.status != 503:
                answer.expect(200)
                return
            time.sleep(0.1)
        raise AssertionError(f"no definite answer to a change of the key {key} within {ANSWER_SECONDS} s")
