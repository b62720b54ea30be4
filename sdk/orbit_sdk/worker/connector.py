"""Chooses the node and the token for each connection, and decides whether a failed one is worth another try."""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from websockets.asyncio.client import ClientConnection
from websockets.exceptions import InvalidHandshake, InvalidStatus

from orbit_sdk.credentials import Credentials
from orbit_sdk.errors import ConnectionLost, OrbitError
from orbit_sdk.worker.connecting import open_websocket, orbits_explanation
from orbit_sdk.worker.session.protocol import WorkerProtocol

OPEN_SECONDS = 10.0  # The timeout for the handshake, and again for `welcome`.
CLOSE_SECONDS = 2.0
LOOKUP_SECONDS = 5.0
VIOLATIONS_MAX = 3  # The worker stops reconnecting after this many consecutive protocol errors.
# HTTP statuses of the handshake, and close codes
_CREDENTIAL_REFUSED, _FORBIDDEN = (401, 4401), (400, 403, 4403)
PROTOCOL_ERROR, _SESSION_TAKEN_OVER = 4400, 4409


class WorkerRefused(OrbitError):
    """Orbit rejected this worker's credential, permissions, queues or protocol. Reconnecting would not help."""


@dataclass(eq=False)
class ConnectionFailure(Exception):
    """A connection was refused or lost. `code` is Orbit's HTTP status for the handshake, or the close code."""

    reason: str
    code: int | None = None


class Connector:
    """Opens a worker's connections. It calls `on_credentials` when it changes to another node or token."""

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
        self._tried_urls: set[str] = set()  # Since the last `welcome`.
        self._reachable = True
        self._violations = 0

    async def open(self) -> ClientConnection:
        """Connect to the chosen node. Raises ConnectionFailure, or ConfigError for an unusable proxy."""
        self._tried_urls.add(self.credentials.url)
        try:
            return await open_websocket(self.credentials, open_seconds=OPEN_SECONDS, close_seconds=CLOSE_SECONDS)
        except InvalidStatus as refusal:
            status, explanation = refusal.response.status_code, orbits_explanation(refusal)
            if explanation is not None:
                raise ConnectionFailure(f"HTTP {status}: {explanation}", status) from refusal
            if status in _CREDENTIAL_REFUSED:  # A proxy may have replaced the body of Orbit's response.
                self._renew_credential()
            raise ConnectionFailure(f"HTTP {status}, not from Orbit but probably from a proxy") from refusal
        except (OSError, EOFError, TimeoutError, InvalidHandshake) as error:
            raise ConnectionFailure(str(error) or type(error).__name__) from error

    def on_welcome(self) -> None:
        self._reachable = True
        self._tried_urls.clear()

    def on_failure(self, failure: ConnectionFailure) -> None:
        """Handle a lost or refused connection. Raises WorkerRefused if reconnecting cannot help."""
        code = failure.code
        was_established = self._protocol.connection.is_established
        if code in _CREDENTIAL_REFUSED:
            if not self._renew_credential():
                raise self._refused(failure, "the credential is invalid or no longer valid")
        elif code in _FORBIDDEN:
            raise self._refused(failure, failure.reason)
        elif code == PROTOCOL_ERROR and not was_established and self._protocol.fall_back_to_old_hello():
            return  # The server may be older, so the next `hello` omits the newer fields.
        elif code == PROTOCOL_ERROR:
            self._violations += 1
            if self._violations >= VIOLATIONS_MAX:
                raise self._refused(failure, failure.reason)
        elif code == _SESSION_TAKEN_OVER:
            self._protocol.session_id = None
        if code != PROTOCOL_ERROR:
            self._violations = 0
        if was_established:
            self._log_event("disconnected", reason=failure.reason, running=self._protocol.slots.running)
        elif self._reachable:
            self._reachable = False
            self._log_event("unreachable", url=self.credentials.url, reason=failure.reason)

    async def choose_node(self) -> None:
        """Try the listed nodes in turn, because a node that was killed stays listed for a while."""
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
        """Read the credentials file again, and return whether it has another token."""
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
