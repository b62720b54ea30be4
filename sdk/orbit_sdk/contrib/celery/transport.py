"""The kombu transport of `orbit://`. It only publishes, and connects to nothing but the project's database.

Celery may load it before Django's apps are ready, so the modules that need models are imported on first use.
"""

from functools import partial
from typing import Any, NoReturn

from amqp.protocol import queue_declare_ok_t
from celery.utils.nodenames import WORKER_DIRECT_QUEUE_FORMAT
from kombu.transport import virtual

from orbit_sdk.contract.version import VERSION
from orbit_sdk.contrib.celery import unsupported
from orbit_sdk.contrib.celery.broker import SCHEME
from orbit_sdk.contrib.celery.connections import call_anywhere
from orbit_sdk.contrib.celery.internals import ChannelHooks
from orbit_sdk.contrib.celery.messages import Message
from orbit_sdk.contrib.celery.project import celery_app, require_django
from orbit_sdk.errors import ConfigError
lazy from orbit_sdk.contrib.celery.outgoing import sending
lazy from orbit_sdk.contrib.celery.storage import deliveries, revocations

EXCHANGE_TYPES = ("direct", "topic")


class QueueLengths:
    """Implements the part of a Redis client that Celery health checks use to read a queue's length."""

    def llen(self, queue: str) -> int:
        require_django()
        return call_anywhere(partial(deliveries.queue_length, queue))

    def __getattr__(self, name: str) -> NoReturn:
        advice = "Only llen() is answered. Connect to Redis yourself for anything else"
        raise AttributeError(str(unsupported(f"channel.client.{name}", advice)))


class Channel(ChannelHooks, virtual.Channel):
    client = QueueLengths()

    def basic_publish(self, message: dict[str, Any], exchange: str, routing_key: str, **options: object) -> None:
        require_django()
        if not {"task", "id"} <= message["headers"].keys():
            _refuse_other_message(exchange, routing_key)
            return
        body, headers = message["body"], dict(message["headers"])
        properties = {**message["properties"], "delivery_info": {"exchange": exchange, "routing_key": routing_key}}
        encoded = body.encode() if isinstance(body, str) else bytes(body)
        task_message = Message(encoded, message["content-type"], message["content-encoding"], headers, properties)
        queue = self._queue_for(exchange, routing_key)
        # Such a queue is meant for one worker only, but on Orbit any worker would serve it.
        if queue.endswith(WORKER_DIRECT_QUEUE_FORMAT.format(hostname="")):
            raise unsupported("worker_direct", "Give each worker its own queue with `celery worker -Q`")
        sending.send(task_message, queue)

    def _queue_for(self, exchange: str, routing_key: str) -> str:
        if not exchange:
            if not routing_key:
                raise ConfigError("a task that is sent to an exchange also needs a routing_key or a queue")
            return routing_key
        # A real broker learns the bindings when workers declare their queues. Here they exist only in this process's
        # memory, so every configured queue is declared first.
        for queue in list(celery_app().amqp.queues.values()):
            queue(self).declare()
        kind = self.state.exchanges.get(exchange, {}).get("type", "direct")
        if kind not in EXCHANGE_TYPES:
            raise unsupported(f"the {kind} exchange {exchange!r}", "Send the task to each queue separately")
        queues = self.bound_queues(exchange, routing_key)
        if len(queues) != 1:
            route = f"the routing key {routing_key!r} of the exchange {exchange!r}"
            raise ConfigError(f"{route} must match exactly one queue in task_queues, but it matches {queues}")
        return str(queues[0])

    def queue_declare(self, queue: str = "", passive: bool = False, **options: object) -> queue_declare_ok_t:
        """Answer with the queue's length if the caller seems to want it. Nothing is created."""
        # Celery declares queues as it publishes, and counting their tasks would then be a wasted query. Those calls
        # come through kombu, which passes `nowait`. A health check usually calls this directly, or with `passive`.
        is_question = passive or "nowait" not in options
        # The last value counts consumers.
        return queue_declare_ok_t(queue, self.count_messages(queue) if is_question else 0, 0)

    def count_messages(self, queue: str) -> int:
        return self.client.llen(queue)

    def discard_messages(self, queue: str) -> int:
        require_django()
        return call_anywhere(partial(revocations.purge, queue))

    def queue_delete(self, queue: str, *args: object, **options: object) -> NoReturn:
        raise unsupported(
            "queue_delete()", f"To discard its tasks, run `manage.py orbit_cli task cancel-all --queue {queue}`"
        )

    def basic_consume(self, *args: object, **options: object) -> NoReturn:
        advice = "Run tasks with `celery worker`, and use Orbit's admin site instead of a monitor"
        raise unsupported("consuming from the broker", advice)

    basic_get = basic_consume


def _refuse_other_message(exchange: str, routing_key: str) -> None:
    conf = celery_app().conf
    if exchange != conf.event_exchange:
        advice = "Leave task_protocol at 2, and give other messages a connection to their own broker"
        raise unsupported("messages other than tasks in Celery's protocol 2", advice)
    # With the setting task_send_sent_event, Celery sends this event for every call, and an error would fail them all. A
    # system check warns about the setting instead.
    if routing_key != "task.sent":
        raise unsupported(f"events such as {routing_key!r}", "Use update_state() or logging instead of send_event()")


class Transport(virtual.Transport):
    Channel = Channel
    driver_type = driver_name = SCHEME
    default_connection_params: dict[str, object] = {}  # kombu would warn that the URL has no host.

    def driver_version(self) -> str:
        return VERSION
