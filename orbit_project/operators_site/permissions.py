"""Lets the permission for an action open the pages that have the action, as Django's `change` implies `view`."""

from typing import Any, Final

from django.contrib.auth.backends import BaseBackend, ModelBackend

from tasks_app.domain.operators.rights import Right

_TASK_ACTIONS: Final = (
    *(Right.SUBMIT_TASK, Right.EXPORT_TASKS, Right.RECONCILE, Right.CANCEL, Right.CANCEL_MANY),
    *(Right.RUN_NOW, Right.RUN_NOW_MANY, Right.REPLAY, Right.REPLAY_MANY, Right.DISMISS, Right.DISMISS_MANY),
)
_RIGHTS_BY_MODEL: Final = {
    "task": _TASK_ACTIONS,
    "queue": (Right.CREATE_QUEUE, Right.DELETE_QUEUE, Right.PAUSE_QUEUE, Right.SET_QUEUE_LIMITS),
    "handler": (Right.PAUSE_QUEUE,),
    "plan": (Right.OPERATE_PLAN, Right.EDIT_PLAN, Right.DELETE_PLAN),
    "application": (Right.CREATE_TENANTS, Right.SET_APPLICATION_QUOTAS),
    # A webhook is added on its namespace's page.
    "namespace": (Right.CREATE_TENANTS, Right.SET_APPLICATION_QUOTAS, Right.MANAGE_WEBHOOKS),
    "credential": (Right.MANAGE_CREDENTIALS,),
    "webhook": (Right.MANAGE_WEBHOOKS,),
    "auditentry": (Right.EXPORT_AUDIT,),
}
# Each permission to view, and the permissions that imply it.
_IMPLIED_BY: Final = {
    **{f"tasks_app.view_{model}": {right.value for right in rights} for model, rights in _RIGHTS_BY_MODEL.items()},
    "workers_app.view_workersession": {"workers_app.drain_workersession"},
    "lifecycle_app.view_operationintent": {"lifecycle_app.reconcile_operationintent"},
}


class ImpliedViewsBackend(BaseBackend):
    """Authenticates nobody. It does not replace `ModelBackend`, because every session stores that backend's name."""

    def get_user_permissions(self, user_obj: Any, obj: Any = None) -> set[str]:
        granted = ModelBackend().get_all_permissions(user_obj, obj)
        return {view for view, actions in _IMPLIED_BY.items() if not actions.isdisjoint(granted)}
