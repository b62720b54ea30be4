"""The base of both clients: their constructors, the rotation of their token, and the methods that make no request."""

import os
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Self

from orbit_sdk.client.discovered import ChoosesNode, DiscoveredCredentials, Nodes
from orbit_sdk.credentials import Credentials
from orbit_sdk.encoding.jsoncodec import Numbers
from orbit_sdk.encoding.redaction import Secret
from orbit_sdk.encoding.wire import Request, without_none
from orbit_sdk.errors import InvalidRequest, RateLimited, Unauthenticated
from orbit_sdk.models.tasks import SubmitTask

DEFAULT_TIMEOUT_SECONDS = 30.0

# After repeated failures from one address, Orbit refuses an invalid token with RATE_LIMITED.
# That error can therefore also mean that the token was rotated.
TOKEN_REFUSALS = (Unauthenticated, RateLimited)


class BaseClient[TransportT]:
    _http_transport: Callable[[Credentials], TransportT]

    def __init__(
        self,
        url: str = "",
        token: str = "",
        *,
        credentials: Credentials | None = None,
        timeout: float = DEFAULT_TIMEOUT_SECONDS,
        decimals: bool = False,
        queues: Mapping[str, str] | None = None,
        transport: TransportT | None = None,
    ) -> None:
        # Reports of local variables must not show the token.
        token = token and Secret(token)
        self.credentials = credentials or Credentials(url=url, token=token, queues=queues or {})
        self.timeout = timeout
        self._numbers = Numbers.DECIMAL if decimals else Numbers.EXACT
        self._transport = transport or self._default_transport()
        self._rotation = TokenRotation(self.credentials.token)
        self._times_closed = 0  # A closed client can be used again, but closing it ends the retries that are under way.

    @classmethod
    def from_credentials(
        cls,
        credentials: Credentials,
        *,
        timeout: float = DEFAULT_TIMEOUT_SECONDS,
        decimals: bool = False,
        transport: TransportT | None = None,
    ) -> Self:
        """Create a client from loaded credentials."""
        return cls(credentials=credentials, timeout=timeout, decimals=decimals, transport=transport)

    @classmethod
    def from_credentials_file(
        cls,
        path: str | os.PathLike[str],
        *,
        url: str | None = None,
        timeout: float = DEFAULT_TIMEOUT_SECONDS,
        decimals: bool = False,
    ) -> Self:
        """Create a client from a credentials file. Raises ConfigError."""
        return cls.from_credentials(Credentials.from_file(path, url=url), timeout=timeout, decimals=decimals)

    @classmethod
    def from_env(cls, *, timeout: float = DEFAULT_TIMEOUT_SECONDS, decimals: bool = False) -> Self:
        """Create a client from `ORBIT_URL` and `ORBIT_CREDENTIALS_FILE` or `ORBIT_TOKEN`. Raises ConfigError.

        In a Django project without these variables, the client reaches the project's server.
        """
        return cls.from_credentials(Credentials.from_env(), timeout=timeout, decimals=decimals)

    def _default_transport(self) -> TransportT:
        if isinstance(self.credentials, DiscoveredCredentials):
            return self._transport_to(self.credentials.nodes)
        return self._http_transport(self.credentials)

    def _transport_to(self, nodes: Nodes) -> TransportT:
        """Return a transport that chooses among a Django project's running servers."""
        raise NotImplementedError

    def _socket_credentials(self) -> Credentials:
        """Return the URL and token for a WebSocket: those of the last answered request, if the transport chose them."""
        if isinstance(self._transport, ChoosesNode):
            return self._transport.last_route or self.credentials
        return self.credentials

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.credentials.url!r}, token=<hidden>)"

    def _close_detector(self) -> Callable[[], bool]:
        """Return a function that says whether the client has been closed since this call."""
        before = self._times_closed
        return lambda: self._times_closed > before

    def _with_new_token(self, refused: OutgoingRequest) -> Request | None:
        """Read the credentials file again. Return the request to retry, or None if the token is unchanged."""
        fresh = self.credentials.read_again()
        request = self._rotation.retry(refused, fresh)
        if request is not None:
            self.credentials = fresh
        return request

    def plan_definition(
        self,
        task: SubmitTask,
        *,
        cron: str | None = None,
        timezone: str | None = None,
        interval_ms: int | None = None,
        misfire: str = "FIRE_ONCE",
        catch_up_limit: int | None = None,
        overlap: str = "ALLOW",
    ) -> dict[str, Any]:
        """The document of a plan: `cron` (five fields) with `timezone`, or `interval_ms` (at least 1000).

        In `AsyncOrbitClient` this is not a coroutine, so first await `get_queue(name)` if the credentials file does not
        list the queue.
        """
        if not hasattr(task, "as_json"):
            advice = "For an App task, pass task.request(args)"
            raise InvalidRequest("definition.task", f"must be a SubmitTask, not {type(task).__name__}. {advice}")
        if task.debounce is not None:
            raise InvalidRequest("definition.task.debounce", "is not allowed in a plan")
        document = task.as_json(self.credentials, place="definition.task")
        # The plan's runs are all in the future, so none can have run before a restore.
        document.pop("restore_token", None)
        return {
            "schedule": without_none({"cron": cron, "timezone": timezone, "interval_ms": interval_ms}),
            "misfire": misfire,
            **without_none({"catch_up_limit": catch_up_limit}),
            "overlap": overlap,
            "task": document,
        }


@dataclass(frozen=True)
class OutgoingRequest:
    request: Request
    token: str = field(repr=False)
    at: float  # by `time.monotonic()`


class TokenRotation:
    """The token of one client's requests.

    There is no lock, which a forked child could inherit while it is held. If two threads read the file at different
    times and the older token is stored last, the next refusal corrects that.
    """

    def __init__(self, token: str) -> None:
        self._first = self._current = token

    def begin(self, request: Request) -> OutgoingRequest:
        """Give the request the current token, if that has been rotated.

        Until then, the request carries no token, so that a custom transport can choose its own.
        """
        token = self._current
        if token != self._first:
            request = replace(request, token=token)
        return OutgoingRequest(request, token, time.monotonic())

    def retry(self, refused: OutgoingRequest, fresh: Credentials) -> Request | None:
        """Return the request with the token of `fresh`, or None if that is not new."""
        if fresh.path is None:  # Only credentials from a file can have a new token.
            return None
        # This compares with the refused token and not the current one: another thread may have switched already.
        if fresh.token == refused.token:
            return None
        self._current = fresh.token
        request = _after_waiting(refused.request, time.monotonic() - refused.at)
        return replace(request, token=fresh.token)


def _after_waiting(request: Request, seconds: float) -> Request:
    """The request with what is left of its wait, because a token can be refused in the middle of a long poll."""
    if not request.wait_seconds:
        return request
    left = max(0.0, request.wait_seconds - seconds)
    query = tuple((name, str(int(left * 1000)) if name == "wait_ms" else value) for name, value in request.query)
    return replace(request, query=query, wait_seconds=left)
