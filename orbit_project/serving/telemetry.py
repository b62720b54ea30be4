"""Log events and metrics of the server.

They never contain query strings, headers, tokens or bodies. Of a request, they have only the address, the path, IDs,
numbers and its credential's names.
"""

from collections.abc import Mapping, Sequence
from http import HTTPStatus

import structlog
from prometheus_client import Counter, Gauge, Histogram

from orbit_project.config.configuration import Configuration
from orbit_project.config.logs import DirectLogger
from orbit_project.serving.http.messages import Head
from orbit_project.serving.http.refusals import Refusal
from tasks_app.api.requests.context import child_traceparent, log_fields
from tasks_app.databases.transactions import is_database_unavailable
from tasks_app.observability.database_messages import error_fields
from tasks_app.observability.telemetry import TokenOwner

_log = structlog.get_logger("orbit.serving")
_access = DirectLogger("orbit.access")

HTTP_SECONDS = Histogram(
    "orbit_http_request_seconds",
    "Time from the first byte of a request until the last byte of its response is written to the socket",
    ["method", "status_class"],
    buckets=(0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30),
)
# In the texts about refusals and WebSockets, "application" means the handler of a request, and not a tenant.
REFUSED = Counter(
    "orbit_http_refused_total", "Requests and handshakes rejected before they reached the application", ["code"]
)
THROTTLED = Counter("orbit_throttled_total", "Jobs delayed because their caller is overloading the node", ["kind"])
SUBSCRIBERS = Gauge("orbit_event_subscribers", "Open event subscriptions of this node", multiprocess_mode="livesum")
WEBSOCKETS_CUT = Counter("orbit_websockets_cut_total", "WebSocket connections closed because the peer stopped reading")

STATUS_UNANSWERED = 499  # as in nginx: the connection closed before the node sent a response
KNOWN_METHODS = frozenset({"GET", "HEAD", "POST", "PATCH", "PUT", "DELETE", "OPTIONS"})
# Monitors request these every few seconds, so only their failures are logged.
POLLED_PATHS = frozenset({b"/readyz", b"/healthz", b"/livez", b"/metrics"})


def access(
    head: Head,
    owner: TokenOwner | None,
    *,
    status: int,
    response_headers: Mapping[str, str],
    response_bytes: int,
    seconds: float,
    client_gone: bool,
) -> None:
    method = head.method if head.method in KNOWN_METHODS else "other"
    HTTP_SECONDS.labels(method=method, status_class=f"{status // 100}xx").observe(seconds)
    if status == HTTPStatus.OK and head.path in POLLED_PATHS:
        return
    _access.info(
        "request",
        method=head.method,
        path=head.path.decode("utf-8", "backslashreplace"),
        status=status,
        bytes=response_bytes,
        ms=round(seconds * 1000, 1),
        address=head.caller.address,
        **({} if owner is None else owner._asdict()),
        **log_fields(
            request_id=response_headers.get("X-Request-Id"),
            # A response that Django did not produce has no trace header, so one is derived from the request's.
            traceparent=response_headers.get("traceparent") or child_traceparent(head.header_once("traceparent")),
            client_id=head.header_once("x-request-id"),
        ),
        **({"client_gone": True} if client_gone else {}),
    )


def refused(refusal: Refusal) -> None:
    """Counts and logs a refused request, which gets no line in the access log."""
    count_refusal(refusal)
    _log.info(
        "request rejected before it reached the application",
        status=refusal.status,
        code=refusal.code,
        request_id=refusal.request_id,
    )


def count_refusal(refusal: Refusal) -> None:
    """Only counts the refusal, because its request has a line in the access log."""
    REFUSED.labels(code=refusal.code).inc()


def throttled(caller: str, kind: str, *, is_first: bool) -> None:
    THROTTLED.labels(kind=kind).inc()
    if is_first:
        _log.warning("throttling a caller that is overloading the node", caller=caller)


def flooding(caller: str) -> None:
    _log.warning(
        "a caller is flooding the node; limiting its frequent plans, due tasks and progress events", caller=caller
    )


def front_failed(error: BaseException, *, request_id: str) -> None:
    _log.error("failed to handle a request", request_id=request_id, exc_info=error)


def caller_unknown(error: BaseException) -> None:
    _log.warning("the application of a token could not be looked up", **error_fields(error))


def websocket_aborted(address: str, reason: str) -> None:
    WEBSOCKETS_CUT.inc()
    _log.warning("websocket cut", address=address, reason=reason)


def websocket_failed(error: BaseException) -> None:
    _log.error("a websocket application failed", exc_info=error)


def twisted_failed(traceback: str) -> None:
    _log.error("internal server error", traceback=traceback)


def node_ready(configuration: Configuration, roles: Sequence[str]) -> None:
    address, database = f"http://{configuration.http_addr}", str(configuration.database_url)  # without its password
    _log.info("node ready", node_id=configuration.node_id, address=address, roles=",".join(roles), database=database)


def process_ended(*, number: int, status: int, restart_seconds: float) -> None:
    _log.error("a node process exited", process=number, status=status, restart_seconds=restart_seconds)


def process_hangs(*, pid: int) -> None:
    _log.error("killing an unresponsive node process", pid=pid)


def accept_failed(error: OSError) -> None:
    _log.error("connections cannot be accepted", error=str(error))


def drain_begins(*, seconds: float) -> None:
    _log.info("drain begins", timeout_seconds=seconds)


def drain_ended(*, attempts_running: int, requests_open: int) -> None:
    _log.info("drain ended", attempts_running=attempts_running, requests_open=requests_open)


def change_detection_status(error: BaseException | None) -> None:
    if error is None:
        _log.info("change detection for long polls has recovered")
    elif is_database_unavailable(error):
        _log.warning("change detection for long polls failed: the database is not responding", **error_fields(error))
    else:
        _log.error("change detection for long polls failed", exc_info=error)


def role_failed(role: str, error: BaseException) -> None:
    _log.error("a node component failed", role=role, exc_info=error)
