"""URLs of the API."""

from django.urls import path, re_path, register_converter
from django.urls.converters import StringConverter

from tasks_app.api.responses.envelope import unknown_path, unserved_socket
from tasks_app.api.views import (
    cancel_views,
    docs_views,
    event_views,
    outbox_views,
    plan_views,
    queue_views,
    replay_views,
    run_now_views,
    service_views,
    task_views,
    unknown_views,
    worker_views,
)


class SegmentConverter(StringConverter):
    """Matches any id in a path, so that a malformed id gives 400 after authentication instead of 404.

    A colon ends the id, so that an unknown action is an unknown path.
    """

    regex = "[^/:]+"


register_converter(SegmentConverter, "segment")

urlpatterns = [
    path("healthz", service_views.live),
    path("livez", service_views.live),
    path("readyz", service_views.ready),
    path("metrics", service_views.metrics),
    path("docs/", docs_views.SwaggerPage.as_view(), name="api-docs"),
    path("docs/errors/", docs_views.errors_page, name="api-errors"),
    path("v1/openapi.json", docs_views.openapi, name="openapi"),
    path("v1/tasks", task_views.Tasks.as_view()),
    path("v1/tasks:advance", worker_views.TasksAdvance.as_view()),
    path("v1/tasks:batch", task_views.TaskBatch.as_view()),
    path("v1/tasks:cancel", cancel_views.TasksCancel.as_view()),
    path("v1/tasks:due", worker_views.TasksDue.as_view()),
    path("v1/tasks:reconcile", unknown_views.TasksReconcile.as_view()),
    path("v1/tasks:replay", replay_views.TasksReplay.as_view()),
    path("v1/tasks:run-now", run_now_views.TasksRunNow.as_view()),
    path("v1/tasks/<segment:task_id>", task_views.Task.as_view()),
    path("v1/tasks/<segment:task_id>:cancel", task_views.TaskCancel.as_view()),
    path("v1/tasks/<segment:task_id>:cancel-tree", cancel_views.TaskCancelTree.as_view()),
    path("v1/tasks/<segment:task_id>:signal", task_views.TaskSignal.as_view()),
    path("v1/tasks/<segment:task_id>:reconcile", task_views.TaskReconcile.as_view()),
    path("v1/tasks/<segment:task_id>:replay", replay_views.TaskReplay.as_view()),
    path("v1/tasks/<segment:task_id>:dismiss", replay_views.TaskDismiss.as_view()),
    path("v1/tasks/<segment:task_id>:run-now", run_now_views.TaskRunNow.as_view()),
    path("v1/tasks/<segment:task_id>/steps", task_views.TaskSteps.as_view()),
    path("v1/tasks/<segment:task_id>/attempts", task_views.TaskAttempts.as_view()),
    path("v1/tasks/<segment:task_id>/child-counts", cancel_views.TaskChildCounts.as_view()),
    path("v1/tasks/<segment:task_id>/events", event_views.TaskEvents.as_view()),
    path("v1/tasks/<segment:task_id>/logs", event_views.TaskLogs.as_view()),
    path("v1/unknown-tasks", unknown_views.UnknownTasks.as_view()),
    path("v1/halted-sequences", replay_views.HaltedSequences.as_view()),
    path("v1/ready-handlers", worker_views.ReadyHandlers.as_view()),
    path("v1/events", event_views.Feed.as_view()),
    path("v1/endings:watch", worker_views.EndingsWatch.as_view()),
    path("v1/endings:confirm", worker_views.EndingsConfirm.as_view()),
    path("v1/failures:watch", worker_views.FailuresWatch.as_view()),
    path("v1/failures:confirm", worker_views.FailuresConfirm.as_view()),
    path("v1/recovery", worker_views.Recovery.as_view()),
    path("v1/outbox:deliver", outbox_views.OutboxDeliver.as_view()),
    path("v1/outbox:shared-tasks", outbox_views.OutboxSharedTasks.as_view()),
    path("v1/outbox:release", outbox_views.OutboxRelease.as_view()),
    path("v1/alerts:claim", worker_views.AlertsClaim.as_view()),
    path("v1/alerts/<segment:alert_id>:confirm", worker_views.AlertConfirm.as_view()),
    path("v1/queues", queue_views.Queues.as_view()),
    path("v1/queues/<segment:queue_id>", queue_views.Queue.as_view()),
    path("v1/queues/<segment:queue_id>:pause", queue_views.QueuePause.as_view()),
    path("v1/queues/<segment:queue_id>:resume", queue_views.QueueResume.as_view()),
    path("v1/queues/<segment:queue_id>:lift-hold", queue_views.QueueLiftHold.as_view()),
    path("v1/queues/<segment:queue_id>/stats", queue_views.QueueStats.as_view()),
    path("v1/queues/<segment:queue_id>/keys", queue_views.QueueKeys.as_view()),
    path("v1/plans", plan_views.Plans.as_view()),
    path("v1/plans:set", plan_views.PlansSet.as_view()),
    path("v1/plans:delete", plan_views.PlansDelete.as_view()),
    path("v1/plans:sync", plan_views.PlansSync.as_view()),
    path("v1/plans/<segment:plan_id>", plan_views.Plan.as_view()),
    path("v1/plans/<segment:plan_id>/versions", plan_views.PlanVersions.as_view()),
    path("v1/plans/<segment:plan_id>/firings", plan_views.PlanFirings.as_view()),
    path("v1/plans/<segment:plan_id>:activate", plan_views.PlanActivate.as_view()),
    path("v1/plans/<segment:plan_id>:pause", plan_views.PlanPause.as_view()),
    path("v1/plans/<segment:plan_id>:resume", plan_views.PlanResume.as_view()),
    path("v1/plans/<segment:plan_id>:trigger", plan_views.PlanTrigger.as_view()),
]

# The project appends these after the URLs of all apps, so they match only what no view serves.
unknown = [
    re_path(r"^v1/(?:workers|nodes)/connect$", unserved_socket),
    path("v1/events/connect", unserved_socket),
    re_path(r"^v1(?:/.*)?$", unknown_path),
]
