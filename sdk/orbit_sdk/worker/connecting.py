"""Keeps a worker connected. `Connector` opens each WebSocket, and `Link` carries frames between it and the protocol.

The link sends the protocol's frames after it has received some, and when it is asked to. `Link.run` ends when the
server confirms a drain with `drained`. A draining worker without a connection stops once it is *idle*: leaving would
lose no result.
"""

import asyncio
import contextlib
import http.client
import json
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import cast

from websockets import exceptions
from websockets.asyncio.client import ClientConnection, connect
from websockets.exceptions import ConnectionClosed, InvalidHandshake, InvalidStatus
from websockets.typing import Subprotocol

from orbit_sdk.client.repeating import jittered
from orbit_sdk.client.transport import host_header, proxy_errors, proxy_for
from orbit_sdk.contract.limits import FRAME_BYTES_MAX
from orbit_sdk.contract.version import MIN_SERVER_VERSION, USER_AGENT
from orbit_sdk.credentials import Credentials
from orbit_sdk.encoding.names import is_id
from orbit_sdk.encoding.redaction import HiddenFrames
from orbit_sdk.encoding.wire import explain_path, explain_response, is_login_page
from orbit_sdk.errors import ConnectionLost, OrbitError
from orbit_sdk.worker.direct_socket import DirectSocket
from orbit_sdk.worker.running.system.forks import detach_on_fork
from orbit_sdk.worker.session.connection import ConnectionState
from orbit_sdk.worker.session.lease_clock import elapsed
from orbit_sdk.worker.session.messages import ProtocolViolation
from orbit_sdk.worker.session.protocol import State, WorkerProtocol

SEND_SECONDS_MAX = 10.0
RECONNECT_SECONDS_MIN, RECONNECT_SECONDS_MAX = 0.1, 10.0
# The server sends `drained` only once an abandoned attempt's lease has expired, so the wait is limited.
DRAINED_SECONDS = 1.0
HANDSHAKE_POLL_SECONDS = 0.2
_NORMAL_CLOSES = (1000, 1001, 1012)  # Normal closure, going away, and restart.

OPEN_SECONDS = 10.0  # The timeout for the handshake, and again for `welcome`.
CLOSE_SECONDS = 2.0
LOOKUP_SECONDS = 5.0
VIOLATIONS_MAX = 3  # protocol errors in a row, after which the worker gives up
# Codes with three digits are HTTP statuses of the handshake, and those with four are WebSocket close codes.
_CREDENTIAL_REFUSED = (401, 4401)
_FORBIDDEN = (400, 403, 4403)
PROTOCOL_ERROR = 4400
_SESSION_TAKEN_OVER = 4409

SUBPROTOCOL = Subprotocol("orbit.worker.v1")


class Link:
    def __init__(
        self,
        protocol: WorkerProtocol,
        connector: Connector,
        *,
        on_welcome: Callable[[], None],
        on_frame: Callable[[], None],
        on_crash: Callable[[BaseException], None],
    ) -> None:
        self._protocol = protocol
        self._connector = connector
        self._on_welcome = on_welcome
        self._on_frame = on_frame
        self._on_crash = on_crash
        self._loop = asyncio.get_running_loop()
        self._review_timer: asyncio.TimerHandle | None = None
        self._exiting = asyncio.Event()
        self._connection: DirectSocket | None = None
        self._awaits_drained = False

    async def run(self) -> None:
        """Stay connected until the worker has drained or `exit` is called. Raises WorkerRefused."""
        failures = 0
        while not self._exiting.is_set():
            try:
                await self._serve_connection()
                failures = 0
            except ConnectionFailure as failure:
                failures = 1 if self._protocol.connection.is_established else failures + 1
                self._connector.on_failure(failure)
            finally:
                self._protocol.disconnected()
            if self._exiting.is_set() or (self._protocol.draining and self._protocol.idle):
                return
            if self._protocol.is_drained:
                # Handlers that have lost their lease still run, but they need no connection.
                await self._exiting.wait()
                return
            delay = jittered(max(1, failures), first=RECONNECT_SECONDS_MIN, longest=RECONNECT_SECONDS_MAX)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._exiting.wait(), delay)
            if not self._exiting.is_set():
                await self._connector.choose_node()

    def send_now(self) -> None:
        """Send the frames that are due. This may start handlers, so the protocol's callbacks must use `send_soon`."""
        if self._connection is not None:
            self._connection.advance()

    def send_soon(self) -> None:
        self._loop.call_soon(self.send_now)

    def reconnect(self) -> None:
        """Drop the connection, so that the next one announces the worker's changed queues or handlers."""
        if self._connection is None:
            # A connection that is being opened may have sent the old `hello`. Wait until it is open, and drop it then.
            self._loop.call_later(HANDSHAKE_POLL_SECONDS, self.reconnect)
        else:
            self._abort_connection()

    def exit(self) -> None:
        self._exiting.set()
        self.send_soon()
        self._loop.call_later(CLOSE_SECONDS, self._abort_connection)  # In case the closing handshake hangs.

    def exit_if_nothing_to_drain(self) -> None:
        if self._protocol.draining and self._connection is None and self._protocol.idle:
            self.exit()

    def abort_if_dead(self, now: float) -> None:
        if self._connection is None:
            return
        blocked_since = self._connection.blocked_since
        cannot_send = blocked_since is not None and now - blocked_since > SEND_SECONDS_MAX
        if cannot_send or self._protocol.connection.is_silent(now):
            self._abort_connection()

    def _abort_connection(self) -> None:
        if self._connection is not None:
            self._connection.transport.abort()

    async def _serve_connection(self) -> None:
        """Return after an intended close, and raise ConnectionFailure otherwise."""
        websocket = await self._connector.open()
        try:
            await self._greet(websocket)
            self._connection = websocket
            await websocket.serve(partial(self._exchange, websocket))
            await websocket.close()
            await websocket.serve(partial(self._receive_until, websocket, _never))  # raises ConnectionClosed
        except ConnectionClosed as closed:
            self._raise_unless_intended(closed)
        except TimeoutError as error:
            raise ConnectionFailure("timed out waiting for welcome") from error
        except ProtocolViolation as violation:
            raise ConnectionFailure(str(violation), PROTOCOL_ERROR) from violation
        finally:
            self._connection = None
            with contextlib.suppress(ConnectionClosed):
                await websocket.close()

    async def _greet(self, websocket: DirectSocket) -> None:
        websocket.write([self._protocol.connected(elapsed())])
        async with asyncio.timeout(OPEN_SECONDS):
            await websocket.serve(
                partial(self._receive_until, websocket, lambda: self._protocol.connection.is_established)
            )
        self._connector.on_welcome()
        self._on_welcome()

    def _raise_unless_intended(self, closed: ConnectionClosed) -> None:
        done = self._is_done()
        close_frame = closed.rcvd
        if close_frame is None:
            if not done:
                raise ConnectionFailure(str(closed.__cause__ or "closed without a close frame")) from closed
        elif not done or close_frame.code not in _NORMAL_CLOSES:
            reason = f"{close_frame.code} {close_frame.reason}".strip()
            raise ConnectionFailure(reason, close_frame.code) from closed

    def _receive_until(self, websocket: DirectSocket, condition: Callable[[], bool]) -> bool:
        """Pass the waiting messages to the protocol, and return whether one has made `condition` true."""
        while (message := websocket.next_message()) is not None:
            self._protocol.receive(message, elapsed())
            self._on_frame()
            if condition():
                return True
        return False

    def _is_done(self) -> bool:
        if self._exiting.is_set() or self._protocol.is_drained:
            return True
        is_server_stopping = self._protocol.connection.state is ConnectionState.NODE_DRAINING
        return is_server_stopping and self._protocol.idle

    def _exchange(self, websocket: DirectSocket) -> bool:
        """Receive and send what is due, and return whether to close the connection."""
        self._receive_until(websocket, _never)
        if not websocket.is_writable:
            return False
        try:
            websocket.write(self._protocol.frames(elapsed()))
        except Exception as error:
            self._on_crash(error)
            return True
        self._schedule_review()
        self._limit_wait_for_drained()
        return websocket.is_writable and self._is_done()

    def _limit_wait_for_drained(self) -> None:
        is_drain_acknowledged = self._protocol.state is State.DRAIN_ACKNOWLEDGED
        if is_drain_acknowledged and self._protocol.idle and not self._awaits_drained:
            self._awaits_drained = True
            self._loop.call_later(DRAINED_SECONDS, self.exit)

    def _schedule_review(self) -> None:
        """Set a timer that sends frames when the protocol next reviews the size of its reserve.

        If the protocol is backing off after an error (`retry_at`), it would send nothing, so the timer waits for that
        too.
        """
        review_at = max(self._protocol.offers.review_at, self._protocol.connection.retry_at)
        if self._review_timer is None and review_at < math.inf:
            self._review_timer = self._loop.call_later(review_at - elapsed(), self._on_review_due)

    def _on_review_due(self) -> None:
        self._review_timer = None
        self.send_now()


def _never() -> bool:
    return False


class WorkerRefused(OrbitError):
    """Orbit rejected this worker's credential, permissions, queues or protocol. Reconnecting would not help."""


@dataclass(eq=False)
class ConnectionFailure(Exception):
    """A connection was refused or lost. `code` is Orbit's HTTP status for the handshake, or the close code."""

    reason: str
    code: int | None = None


class Connector:
    """Opens connections, chooses among the servers, and decides whether a failure is worth another try."""

    def __init__(
        self,
        protocol: WorkerProtocol,
        credentials: Credentials,
        *,
        find_nodes: Callable[[], Sequence[str]] | None,
        on_credentials: Callable[[Credentials], None],
        log_event: Callable[..., None],
    ) -> None:
        self._protocol = protocol
        self.credentials = credentials
        self._find_nodes = find_nodes
        self._on_credentials = on_credentials
        self._log_event = log_event
        self._tried_urls: set[str] = set()
        self._reachable = True  # False once an outage was logged, so that it is logged only once.
        self._old_urls: set[str] = set()  # the servers that were logged as too old
        self._violations = 0

    async def open(self) -> DirectSocket:
        self._tried_urls.add(self.credentials.url)
        try:
            websocket = await open_websocket(
                self.credentials, open_seconds=OPEN_SECONDS, close_seconds=CLOSE_SECONDS, kind=DirectSocket
            )
        except InvalidStatus as refusal:
            status = refusal.response.status_code
            explanation = orbits_explanation(refusal)
            if explanation is not None:
                raise self._failure_from_orbit(status, explanation) from refusal
            if status in _CREDENTIAL_REFUSED:  # A proxy may have replaced the body of Orbit's response.
                self._renew_credential()
            raise self._failure_from_elsewhere(refusal) from refusal
        except (OSError, EOFError, TimeoutError, InvalidHandshake) as error:
            raise ConnectionFailure(str(error) or type(error).__name__) from error
        return cast(DirectSocket, websocket)

    def _failure_from_orbit(self, status: int, explanation: str) -> ConnectionFailure:
        if status == http.client.NOT_FOUND:
            mistake = explain_path(self.credentials.url)
            if mistake:
                explanation += f": {mistake}"
        return ConnectionFailure(f"HTTP {status}: {explanation}", status)

    def _failure_from_elsewhere(self, refusal: InvalidStatus) -> ConnectionFailure:
        # A refusal that is not Orbit's gets no code, so the worker keeps trying.
        status = refusal.response.status_code
        headers = {name.lower(): value for name, value in refusal.response.headers.raw_items()}
        mistake = explain_response(self.credentials.url, status, headers)
        if mistake:
            return ConnectionFailure(f"HTTP {status}: {mistake}")
        return ConnectionFailure(f"HTTP {status}, not from Orbit but probably from a proxy")

    def on_welcome(self) -> None:
        self._reachable = True
        self._tried_urls.clear()
        self._old_urls.clear()

    def on_failure(self, failure: ConnectionFailure) -> None:
        """Raises WorkerRefused if reconnecting cannot help."""
        if self._protocol.connection.is_server_too_old:
            self._log_old_server()  # The worker keeps trying, so that it starts after the server's upgrade.
            return
        code = failure.code
        was_established = self._protocol.connection.is_established
        if code in _CREDENTIAL_REFUSED:
            has_new_token = self._renew_credential()
            if not has_new_token:
                raise self._refused(failure, "the credential is invalid or no longer valid")
        elif code in _FORBIDDEN:
            raise self._refused(failure, failure.reason)
        elif code == PROTOCOL_ERROR:
            self._violations += 1
            if self._violations >= VIOLATIONS_MAX:
                raise self._refused(failure, failure.reason)
        elif code == _SESSION_TAKEN_OVER:
            # Another connection has the session now, so the next `hello` asks for a new one.
            self._protocol.session_id = None
        if code != PROTOCOL_ERROR:
            self._violations = 0
        if was_established:
            self._log_event("disconnected", reason=failure.reason, running=self._protocol.slots.running)
        elif self._reachable:
            self._reachable = False
            self._log_event("unreachable", url=self.credentials.url, reason=failure.reason)

    def _log_old_server(self) -> None:
        url = self.credentials.url
        if url not in self._old_urls:
            self._old_urls.add(url)
            self._log_event("node_too_old", url=url, version=MIN_SERVER_VERSION)

    async def choose_node(self) -> None:
        """Switch to a listed server that has not been tried yet. One that was killed stays listed for a while."""
        if self._find_nodes is None:
            return
        try:
            urls = await asyncio.wait_for(asyncio.to_thread(self._find_nodes), LOOKUP_SECONDS)
        except (ConnectionLost, TimeoutError) as error:
            if self._reachable:
                reason = str(error) or "the search for a node timed out"
                self._log_event("node_not_found", reason=reason, url=self.credentials.url)
            return
        if self._tried_urls.issuperset(urls):
            self._tried_urls.clear()
        untried = [url for url in urls if url not in self._tried_urls]
        if untried and self.credentials.url not in untried:
            self._log_event("node_changed", url=untried[0])
            self._use(replace(self.credentials, url=untried[0]))

    def _renew_credential(self) -> bool:
        """Read the credentials again, and return whether they have a new token."""
        fresh = self.credentials.read_again()
        if fresh.token == self.credentials.token:
            return False
        self._log_event("credential_renewed", path=str(fresh.path))
        self._use(fresh)
        return True

    def _use(self, credentials: Credentials) -> None:
        self.credentials = credentials
        self._on_credentials(credentials)

    def _refused(self, failure: ConnectionFailure, reason: str) -> WorkerRefused:
        self._log_event("refused", reason=reason)
        detail = "" if reason == failure.reason else f" ({failure.reason})"
        return WorkerRefused(f"{self.credentials.url} refuses this worker: {reason}{detail}")


async def open_websocket(
    credentials: Credentials,
    *,
    open_seconds: float,
    close_seconds: float,
    kind: type[ClientConnection] = ClientConnection,
) -> ClientConnection:
    proxy = proxy_for(credentials.url) if credentials.use_proxy else None
    # The library's stack frames contain the token.
    with proxy_errors(credentials.url), HiddenFrames():
        websocket = await _Connect(
            credentials.url.replace("http", "ws", 1) + "/v1/workers/connect",
            subprotocols=[SUBPROTOCOL],
            additional_headers={"Authorization": f"Bearer {credentials.token}", **host_header(credentials.url)},
            user_agent_header=USER_AGENT,
            compression=None,
            open_timeout=open_seconds,
            close_timeout=close_seconds,
            ping_interval=None,  # Heartbeats replace pings, because Orbit itself replies to them.
            max_size=FRAME_BYTES_MAX,
            create_connection=kind,
            proxy=proxy,  # Pass None too. Otherwise, websockets looks for a proxy in the environment.
        )
    detach_on_fork(websocket.transport.get_extra_info("socket"))
    return websocket


def orbits_explanation(refusal: exceptions.InvalidStatus) -> str | None:
    """Return the error message of a refused handshake, or None if the response is not Orbit's."""
    try:
        envelope = json.loads(refusal.response.body or b"")
        return str(envelope["error"]["message"]) if is_id(envelope["request_id"]) else None
    except ValueError, KeyError, TypeError:
        return None


class _Connect(connect):
    def process_redirect(self, exc: Exception) -> Exception | str:
        """Return the URL to follow, or `exc` to refuse a redirect that is invalid or leads to a login page."""
        try:
            target = super().process_redirect(exc)
        except exceptions.InvalidURI, LookupError, ValueError:
            return exc
        return target if isinstance(target, str) and not is_login_page(target) else exc
