"""Runs a server's sweeps, and brings the next one forward when a task is due before it."""

import threading
import time

from tasks_app.domain.core.sweeps import sweeps
from tasks_app.runtime.hints import Hint, HintKind, subscribe
from tasks_app.runtime.overload import UNLOADED, Load
from tasks_app.runtime.periodic import PAUSE_SECONDS_MIN


class Sweeper:
    """A maintenance loop calls `step` periodically, at `sweeps.next_due_at()`, and whenever `wakeup` is set."""

    def __init__(self, load: Load = UNLOADED) -> None:
        self.wakeup = threading.Event()
        self._load = load
        self._is_listening = False
        self._rests_until = 0.0

    def step(self) -> bool:
        if not self._is_listening:
            self._is_listening = True
            subscribe(self._on_hint)
        time.sleep(max(0.0, self._rests_until - time.monotonic()))  # A stream of hints must not sweep without a pause.
        swept = sweeps.sweep_due(self._load)
        if swept.more:
            return True
        self._rests_until = time.monotonic() + PAUSE_SECONDS_MIN
        if swept.changed:  # A sweep reads only each application's first due time, so another must read the next.
            self.wakeup.set()
        return False

    def _on_hint(self, hint: Hint) -> None:
        if hint.kind is HintKind.DUE_SOON:
            self.wakeup.set()
