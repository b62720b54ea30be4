"""Defines the log events and metrics of workers."""

import logging

import structlog
from prometheus_client import Counter, Gauge

from tasks_app.databases.transactions import is_database_unavailable
from tasks_app.observability.telemetry import database_failed
from tasks_app.runtime.threads import BoundedPool, PoolSaturated
from workers_app.protocol.server_messages import RevokeReason

_log = structlog.get_logger("orbit.workers")
_stdlib_logger = logging.getLogger("orbit.workers")  # for a cheap check of the level on hot paths

CONNECTIONS = Gauge("orbit_worker_connections", "Open worker connections of this node", multiprocess_mode="livesum")
CONNECTIONS_CLOSED = Counter(
    "orbit_worker_connections_closed_total", "Worker connections closed by this node, by close code", ["code"]
)
MESSAGES = Counter("orbit_worker_messages_total", "Messages from workers, by type", ["type"])
OFFERS = Counter("orbit_offers_total", "Offers sent")
OFFERS_UNDELIVERED = Counter(
    "orbit_offers_undelivered_total", "Reservations that could not be offered because the connection was closed or full"
)
REVOKES = Counter("orbit_revokes_total", "Reservations revoked, by reason", ["reason"])
CANCEL_NOTICES = Counter("orbit_cancel_notices_total", "Running attempts asked to stop, by reason", ["reason"])
RUNNING = Gauge(
    "orbit_node_attempts", "Attempts held by connections of this node, by state", ["state"], multiprocess_mode="livesum"
)
CLAIM_REQUESTS = Gauge(
    "orbit_claim_requests", "Claim requests on this node, by state", ["standing"], multiprocess_mode="livesum"
)
OCCUPANCY = Gauge(
    "orbit_scheduler_occupancy_ratio",
    "Running claims as a fraction of this node's concurrent claim limit",
    multiprocess_mode="livemax",
)
EMPTY_ANSWERS = Gauge("orbit_claim_empty_answers", "Cached empty claim results", multiprocess_mode="livesum")
POOL_THREADS = Gauge("orbit_pool_threads", "Threads in a pool", ["pool"], multiprocess_mode="livesum")
POOL_RUNNING = Gauge("orbit_pool_running", "Database jobs in progress", ["pool"], multiprocess_mode="livesum")
POOL_WAITING = Gauge("orbit_pool_waiting", "Database jobs waiting for a thread", ["pool"], multiprocess_mode="livesum")
POOL_SATURATION = Gauge(
    "orbit_pool_saturation",
    "Pool saturation: 0 is idle, 1 is all threads busy, 2 is all threads busy and the queue full",
    ["pool"],
    multiprocess_mode="livemax",
)

# Export each reason with the count 0 from the start.
for _reason in RevokeReason:
    REVOKES.labels(reason=_reason.value)


def session_opened(session_id: str, worker_name: str, *, resumed: bool, held: int, address: str) -> None:
    _log.info(
        "session opened", session_id=session_id, worker_name=worker_name, resumed=resumed, held=held, address=address
    )


def attempt_started(session_id: str, attempt_id: str, task_id: str) -> None:
    if _stdlib_logger.isEnabledFor(logging.DEBUG):
        _log.debug("attempt started", session_id=session_id, attempt_id=attempt_id, task_id=task_id)


def attempt_reported(session_id: str, attempt_id: str, task_id: str, state: str) -> None:
    if _stdlib_logger.isEnabledFor(logging.DEBUG):
        _log.debug("attempt reported", session_id=session_id, attempt_id=attempt_id, task_id=task_id, state=state)


def worker_cannot_use_api(session_id: str, worker_name: str, reason: str) -> None:
    _log.warning("a worker cannot submit child tasks", session_id=session_id, worker_name=worker_name, reason=reason)


def connection_closed(*, session_id: str | None, code: int, reason: str) -> None:
    CONNECTIONS_CLOSED.labels(code=str(code)).inc()
    _log.info("connection closed", session_id=session_id, code=code, reason=reason)


def connection_lost(*, session_id: str | None, reserved: int, running: int) -> None:
    _log.info("connection lost", session_id=session_id, reserved=reserved, running=running)


def failed(what: str, error: BaseException) -> None:
    if is_busy(error):
        database_failed(what, error)
    else:
        _log.error("a worker gateway operation failed", what=what, exc_info=error)


def is_busy(error: BaseException) -> bool:
    return isinstance(error, PoolSaturated) or is_database_unavailable(error)


_pools: list[BoundedPool] = []


def register_pool(pool: BoundedPool) -> None:
    _pools.append(pool)
    measure_pools()


def measure_pools() -> None:
    for pool in _pools:
        figures = pool.stats()
        POOL_THREADS.labels(figures.name).set(figures.threads)
        POOL_RUNNING.labels(figures.name).set(figures.running)
        POOL_WAITING.labels(figures.name).set(figures.waiting)
        POOL_SATURATION.labels(figures.name).set(figures.saturation)
