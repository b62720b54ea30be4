"""Controls which tasks a worker asks for: whether it is paused, and which queues and handlers it announces."""

from collections.abc import Callable
from dataclasses import replace

from orbit_sdk.worker.connecting.link import Link
from orbit_sdk.worker.handling.flows import FLOW_HANDLER, FLOW_VERSION
from orbit_sdk.worker.handling.handlers import Handlers, RunIn
from orbit_sdk.worker.running.lingering import LingeringAttempts
from orbit_sdk.worker.session.messages import Profile
from orbit_sdk.worker.session.protocol import WorkerProtocol

OBSERVERS_BLOCKED = "the log handlers, signal receivers or cleanup of finished tasks are blocked"


class Intake:
    def __init__(
        self,
        protocol: WorkerProtocol,
        link: Link,
        handlers: Handlers,
        lingering: LingeringAttempts,
        log_event: Callable[..., None],
    ) -> None:
        self._protocol = protocol
        self._link = link
        self._handlers = handlers
        self._lingering = lingering
        self._log_event = log_event
        self._profile = protocol.profile  # Includes the handlers that are not announced at the moment.
        self._is_pause_requested = False
        self.is_loop_blocked = False

    def pause(self, paused: bool) -> None:
        if paused != self._is_pause_requested:
            self._is_pause_requested = paused
            self.update_pause()
            if paused:
                self._log_event("paused", running=self._protocol.slots.running)
            else:
                self._log_event("resumed")
            self._link.wake_writer()

    def update_pause(self) -> None:
        """Pause while the program asks for it or too many attempts linger, and otherwise resume.

        Each lingering attempt keeps a thread and perhaps a database connection, so their number needs a limit.
        """
        paused = self._is_pause_requested or len(self._lingering) > self._profile.concurrency
        if paused != self._protocol.paused:
            self._protocol.pause(paused)
            if paused and not self._is_pause_requested:
                self._log_event("observers_blocked", reason=OBSERVERS_BLOCKED)

    def announce(self, profile: Profile) -> None:
        # Only `hello` carries the queues and handlers, so the worker reconnects.
        self._profile = profile
        if self.is_loop_blocked:
            blocked = {
                (handler.name, handler.version) for handler in self._handlers if handler.run_in is RunIn.COROUTINE
            }
            others = [handler for handler in profile.handlers if handler not in blocked]
            # A `hello` needs at least one handler, and every worker has the one that runs flows.
            profile = replace(profile, handlers=others or [(FLOW_HANDLER, FLOW_VERSION)])
        self._protocol.profile = profile
        self._link.reconnect()

    def set_loop_blocked(self, is_blocked: bool) -> None:
        """Stop announcing the coroutine handlers while their event loop is blocked, or announce them again."""
        if is_blocked != self.is_loop_blocked:
            self.is_loop_blocked = is_blocked
            if is_blocked:
                self._log_event("loop_blocked")
            if not self._protocol.draining:
                self.announce(self._profile)
