"""What each list says when it is empty: what belongs in it, and how it gets there."""

from collections.abc import Sequence
from typing import Final

from django.db.models import Model
from django.utils.translation import gettext_lazy as _

from tasks_app.models import Task

_LISTS: Final = {
    "tasks_app.application": _("An application is a tenant with its own namespaces and quotas."),
    "tasks_app.attempt": _("An attempt is recorded each time a worker starts a task."),
    "tasks_app.auditentry": _("Changes are recorded here with their user and reason."),
    "tasks_app.bulkoperation": _("Actions on many tasks, such as “Cancel all that match”, show their progress here."),
    "tasks_app.credential": _("A credential lets a program or worker use a namespace."),
    "tasks_app.credentialqueue": _("Credentials that are limited to certain queues appear here."),
    "tasks_app.event": _("Events record what happens to each task, until their retention period ends."),
    "tasks_app.eventhead": _("The latest position of each namespace’s event feed appears here."),
    "tasks_app.fairnesskey": _("Tasks with different fairness keys take turns in their queue."),
    "tasks_app.handler": _("A task function appears here after its first task is submitted."),
    "tasks_app.idempotencyrecord": _(
        "Orbit keeps the keys of recent submissions, so that repeating one creates no second task."
    ),
    "tasks_app.namespace": _("A namespace holds an application’s queues and credentials."),
    "tasks_app.node": _("Each Orbit server appears here when it starts."),
    "tasks_app.operatortenant": _("Users who are restricted to certain applications appear here."),
    "tasks_app.plan": _(
        "Declare a schedule with @task(schedule=…), or add a plan. Celery beat keeps its own schedule, which is not "
        "shown here. The tasks that beat sends appear under Tasks."
    ),
    "tasks_app.planfiring": _("The runs of Orbit’s schedules appear here. Those of Celery beat do not."),
    "tasks_app.planversion": _("A version is stored when a schedule is added or its definition changes."),
    "tasks_app.queue": _(
        "A queue holds tasks until a worker runs them. Each queue has its own limits and can be paused."
    ),
    "tasks_app.resourcekey": _(
        "A resource key limits how many tasks run at once. It appears here when a task uses it."
    ),
    "tasks_app.task": _(
        "Tasks appear here when Orbit accepts them from enqueue(), delay() or the API. Finished tasks are deleted "
        "after their retention period."
    ),
    "tasks_app.webhook": _("A webhook sends the outcomes of tasks to your URL. Add one on a namespace’s page."),
    "workers_app.workersession": _(
        "A worker appears here when it connects. Start one with “manage.py orbit” for Django tasks, “celery worker” "
        "for Celery tasks, or “orbit worker” without Django."
    ),
    "lifecycle_app": _("This list is used only by the lifecycle app, which manages storage nodes."),
}
# The keys are the query strings of the task list's tabs.
_TASK_TABS: Final = {
    "state__exact=SCHEDULED": _("Tasks appear here while they wait for a set time, a retry, a signal or child tasks."),
    "question=retrying": _("Tasks appear here between a failed attempt and their next retry."),
    "state__exact=READY": _("Tasks appear here when they are due, until a worker takes them."),
    "question=held": _("Tasks appear here while a worker holds them. Short tasks may finish before you see them."),
    "state__exact=SUCCEEDED": _("Tasks that succeeded appear here until their retention period ends."),
    "state__exact=FAILED": _("Tasks appear here when they have failed and will not be retried."),
    "state__exact=CANCELED": _("Canceled and revoked tasks appear here until their retention period ends."),
    "attention=DEAD": _("Failed tasks that will not be retried appear here, for you to replay or dismiss."),
    "attention=STOPPED": _("Workflows appear here if they were canceled after a once-only or atomic step."),
    "attention=UNKNOWN": _("Tasks appear here if they were interrupted and are not safe to repeat."),
}


def explanation(model: type[Model], filters: Sequence[str]) -> str:
    """Returns "" for filters other than a tab of the task list, because they may hide rows."""
    if not filters:
        return str(_LISTS.get(model._meta.label_lower) or _LISTS.get(model._meta.app_label) or "")
    return str(_TASK_TABS.get("&".join(filters), "")) if model is Task else ""
