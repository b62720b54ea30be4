"""Waits for a worker's `hello`, and builds the answer, `welcome`."""

import asyncio
from collections.abc import Callable
from enum import Enum, auto

from django.conf import settings

from tasks_app.domain.tenants.credentials import Principal
from tasks_app.limits import FRAME_BYTES_MAX, LOG_BYTES_MAX
from tasks_app.rules.attempt_items import Claimant
from workers_app.protocol import server_messages
from workers_app.protocol.client_messages import Hello
from workers_app.protocol.closing import ProtocolError
from workers_app.sessions import OpenedSession


class HelloState(Enum):
    NOT_OPENED = auto()
    AWAITED = auto()
    OVER = auto()  # `hello` has arrived, or the connection has ended without it.


class HelloWait:
    def __init__(self) -> None:
        self._state = HelloState.NOT_OPENED
        self._timer: asyncio.TimerHandle | None = None

    def start(self, on_timeout: Callable[[str], None]) -> None:
        seconds = settings.ORBIT.hello_timeout_ms / 1000
        self._state = HelloState.AWAITED
        self._timer = asyncio.get_running_loop().call_later(seconds, on_timeout, f"no hello within {seconds:g} s")

    def accept_hello(self) -> None:
        if self._state is not HelloState.AWAITED:
            raise ProtocolError("hello was already sent")
        self.stop()

    def stop(self) -> None:
        self._state = HelloState.OVER
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


def claimant(principal: Principal, hello: Hello, opened: OpenedSession) -> Claimant:
    return Claimant(
        application_id=principal.application_id,
        namespace_id=principal.namespace_id,
        policy=principal.policy,
        session_id=opened.session_id,
        queue_ids=opened.queue_ids,
        handler_refs=tuple(sorted(opened.capabilities)),
        resource_keys=hello.resource_keys,
    )


def welcome(principal: Principal, hello: Hello, opened: OpenedSession, *, node_id: str, api_refusal: str | None) -> str:
    return server_messages.welcome(
        session_id=opened.session_id,
        node_id=node_id,
        server_time=opened.now_us,
        scan_cycle_ms=settings.ORBIT.scan_cycle_ms,
        reservation_ms=settings.ORBIT.reservation_ms,
        lease_ms=settings.ORBIT.lease_ms,
        max_message_bytes=FRAME_BYTES_MAX,
        namespace_policy=principal.policy,
        resumed=opened.resumed,
        held=opened.owned,
        # None tells the worker to send no logs.
        log_bytes_max=LOG_BYTES_MAX if hello.logs and settings.ORBIT.retain_task_logs_days else None,
        inquiries=hello.inquiries,
        api_refusal=api_refusal,
    )
