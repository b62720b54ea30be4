"""Looks up the names of queues and handlers, for the metrics and the log."""

from collections.abc import Collection

from tasks_app.domain.reports.attention import FULL_NAME
from tasks_app.models import Handler, Queue
from tasks_app.observability.task_metrics import Key, Names


def names_of(keys: Collection[Key]) -> dict[Key, Names]:
    """Returns the names for each (queue ID, `handler_ref`). Names never change, so the caller may keep them."""
    queue_rows = Queue.objects.filter(pk__in={queue_id for queue_id, _ in keys}).values_list("pk", *FULL_NAME)
    queues = {queue_id: Names(*names) for queue_id, *names in queue_rows}
    handlers = dict(Handler.objects.filter(pk__in={ref for _, ref in keys}).values_list("pk", "handler"))
    return {
        (queue_id, ref): queues[queue_id]._replace(handler=handlers[ref])
        for queue_id, ref in keys
        if queue_id in queues and ref in handlers
    }
