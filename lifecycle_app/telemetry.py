"""Log events and metrics of the lifecycle app.

Labels come from closed sets. Of the text that a storage node sends, only its validated name is logged.
"""

import logging

from prometheus_client import Counter, Gauge

from lifecycle_app.node_protocol.session import CloseReason
from lifecycle_app.states import StorageProtocol
from tasks_app.databases.transactions import is_database_unavailable
from tasks_app.observability.database_messages import safe_message
from tasks_app.observability.telemetry import should_log

logger = logging.getLogger("orbit.lifecycle")

OPERATIONS = Counter("orbit_operations_total", "Create requests that reached the upstream, by outcome", ["result"])
REPORTS = Counter("orbit_node_reports_total", "Reports from storage nodes, by acknowledgement", ["result"])
COMMANDS = Counter("orbit_node_commands_total", "Commands sent to storage nodes", ["action"])
NODES_CONNECTED = Gauge(
    "orbit_storage_nodes_connected", "Storage nodes connected to this process", multiprocess_mode="livesum"
)
NODE_CLOSES = Counter("orbit_node_closes_total", "Closed storage node connections, by reason", ["reason"])
RECOVERED = Counter("orbit_intents_recovered_total", "Intents recovered from dead processes", ["result"])
NOTIFICATIONS = Counter("orbit_notifications_total", "Notifications sent, by outcome", ["result"])


def node_identified(name: str, peer: str) -> None:
    NODES_CONNECTED.inc()
    logger.info("storage node connected", extra={"storage_node": name, "peer": peer})


def node_negotiated(name: str, protocol: StorageProtocol) -> None:
    logger.info("storage node negotiated", extra={"storage_node": name, "protocol": protocol.value})


def node_closed(name: str | None, peer: str, reason: CloseReason | None, detail: str) -> None:
    """`name` is None if the node never identified itself, and `reason` is None if it left by itself."""
    if name is not None:
        NODES_CONNECTED.dec()
    label = "LEFT" if reason is None else reason.name
    NODE_CLOSES.labels(reason=label).inc()
    level = logging.INFO if reason in (None, CloseReason.REPLACED, CloseReason.RESTART) else logging.WARNING
    facts = {"storage_node": name, "peer": peer, "reason": label, "detail": detail}
    logger.log(level, "storage node connection ended", extra=facts)


def legacy_message_ignored(name: str | None, code: int) -> None:
    logger.info("ignored a reserved legacy message", extra={"storage_node": name, "frame_type": code})


def intents_recovered(*, unknown: int, released: int) -> None:
    if unknown or released:
        RECOVERED.labels(result="UNKNOWN").inc(unknown)
        RECOVERED.labels(result="RELEASED").inc(released)
        logger.warning("intents recovered", extra={"unknown": unknown, "released": released})


def recovery_failed(error: str) -> None:
    if should_log("lifecycle recovery"):
        logger.error("recovery failed: nothing is sent to storage nodes until it succeeds", extra={"error": error})


def loop_failed(name: str, error: Exception) -> None:
    if not should_log(name, type(error).__name__):
        return
    if is_database_unavailable(error):
        logger.error("a lifecycle loop is waiting for the database", extra={"loop": name, "error": safe_message(error)})
    else:
        logger.error("a lifecycle loop failed", extra={"loop": name}, exc_info=error)


def fenced(node_id: str) -> None:
    logger.error("another process is using this node's name", extra={"node_id": node_id})
