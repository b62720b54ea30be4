"""The blocking client, which combines the methods of all resources of the API."""

from orbit_sdk.client.resources.history import HistoryMethods
from orbit_sdk.client.resources.operations import OperationMethods
from orbit_sdk.client.resources.plans import PlanMethods
from orbit_sdk.client.resources.queues import UNSET, QueueMethods, Unset
from orbit_sdk.client.resources.tasks import TaskMethods

__all__ = ["UNSET", "OrbitClient", "Unset"]


class OrbitClient(TaskMethods, HistoryMethods, QueueMethods, PlanMethods, OperationMethods):
    """A blocking client for Orbit's HTTP API. It is safe to share between threads and across a fork.

    Call `close()` when you are done, or use the client as a context manager.

    Any request can raise `ApiError` (Orbit rejected it; one subclass per code), `ConnectionLost` (no response),
    `UnverifiableResponse` (the response does not match the request) or `InvalidRequest` (local validation failed and
    the request was not sent). The client does not retry or split submissions, or generate idempotency keys. To retry a
    submission, use `submit_task_until_known`. Reads, cancels and signals are retried while a server restarts.

    `timeout` is in seconds. With `decimals=True`, fractional numbers in payloads and results are returned as exact
    `Decimal` values. Otherwise they are `float`, or `Decimal` if a float would lose digits.
    """
