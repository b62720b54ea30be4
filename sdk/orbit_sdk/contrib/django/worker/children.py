"""Lets a workflow submit a Django task as its child.

A child goes straight to the server, without an outbox entry, so the id of its result is its task ID.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from orbit_sdk.contrib.django import compat
from orbit_sdk.contrib.django.compat import DjangoTask
from orbit_sdk.contrib.django.defining import submissions, tenants
from orbit_sdk.contrib.django.defining.payloads import Call, types_of
from orbit_sdk.contrib.django.results import building
from orbit_sdk.models.tasks import SubmitTask
from orbit_sdk.worker.workflows.children import result_of_child, submission_of_child, within_tenant
from orbit_sdk.worker.workflows.publishing import ChildPublisher


def _submission(
    task: DjangoTask, args: Sequence[Any], kwargs: Mapping[str, Any], publisher: ChildPublisher
) -> SubmitTask:
    """A child with Django's default priority, 0, is submitted without one, and so inherits its parent's."""
    # Building a result converts the arguments as `enqueue()` does.
    converted = building.new_result(task, "", args=args, kwargs=kwargs, alias=task.backend)
    submissions.check_arguments(task, task.get_backend(), converted.args, converted.kwargs)
    call = Call(converted.args, converted.kwargs, task.priority)
    submission = submissions.submission_of(task, call, publisher.policy)
    publisher.create_missing_queues()
    return submission if task.priority else replace(submission, priority=None)


def _within_tenant(task: DjangoTask, child: SubmitTask, parent_tags: Sequence[str]) -> SubmitTask:
    return tenants.scope_of_child(task.get_backend().options, parent_tags).submission(child)


# Importing this module adds Django tasks to the worker's generic functions.
submission_of_child.register(compat.Task, _submission)
within_tenant.register(compat.Task, _within_tenant)
result_of_child.register(compat.Task, lambda task, result: types_of(task).result(result))
