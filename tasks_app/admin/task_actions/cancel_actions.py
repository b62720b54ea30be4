"""Actions that cancel a task, its unfinished descendants, or both.

UNKNOWN descendants get a note of their own, because they stay unfinished after a cancel.
"""

from django.utils.translation import gettext, ngettext
from django.utils.translation import gettext_lazy as _

from tasks_app.admin.forms import fields
from tasks_app.admin.forms.actions import AdminActions, FormData, Outcome, ReasonForm
from tasks_app.admin.task_actions.task_forms import guarded, seen_state, sentences
from tasks_app.domain.operators.rights import Operator, Right, allowed
from tasks_app.domain.workflows import children
from tasks_app.domain.workflows.children import Unfinished, count_unfinished
from tasks_app.domain.workflows.trees import Cancel, Scope, cancel_task
from tasks_app.models import Child, Task
from tasks_app.states import UNFINISHED, TaskState

CANCEL_CHILDREN, KEEP_CHILDREN = "cancel", "keep"

ACTIONS = AdminActions(seen=seen_state, right=Right.CANCEL, is_dangerous=True)


def _is_cancelable(task: Task) -> bool:
    return task.state in UNFINISHED and not task.cancel_requested_at


def _may_have_children(descendants: Unfinished) -> bool:
    return descendants.cancelable > 0 or not descendants.is_complete


def _is_submitting_children(task: Task) -> bool:
    return task.state == TaskState.RUNNING and Child.objects.filter(parent_id=task.pk).exists()


def _describe(descendants: Unfinished) -> str:
    count = descendants.cancelable
    if not descendants.is_complete:
        text = gettext("This task has too many descendants to count here. At least %(count)s are unfinished.")
    else:
        text = ngettext(
            "This task has %(count)s unfinished child task.",
            "This task has %(count)s unfinished child tasks. This number includes children of children, at any depth.",
            count,
        )
    return sentences(text % {"count": count}, _unknown_note(descendants))


def _unknown_note(descendants: Unfinished) -> str | None:
    note = ngettext(
        "%(count)s child task has an unknown outcome, which a cancel does not settle. Resolve it on its own page.",
        "%(count)s child tasks have an unknown outcome, which a cancel does not settle. Resolve each on its own page.",
        descendants.unknown,
    )
    return note % {"count": descendants.unknown} if descendants.unknown else None


def _children_canceled(count: int) -> str:
    message = ngettext(
        "%(count)s child task was canceled or asked to stop.",
        "%(count)s child tasks were canceled or asked to stop.",
        count,
    )
    return message % {"count": count}


class CancelForm(ReasonForm):
    field_order = ("children", "reason")

    children = fields.Radios(
        label=_("Child tasks"),
        choices=[(CANCEL_CHILDREN, _("Cancel them too.")), (KEEP_CHILDREN, _("Let them run."))],
        initial=CANCEL_CHILDREN,
        required=False,
    )

    def prepare(self) -> None:
        descendants = count_unfinished(self.target.pk)
        is_flow = children.is_flow(self.target.namespace_id, self.target.pk)
        if _may_have_children(descendants):
            self.caution = sentences(
                _describe(descendants), _("Canceling a flow cancels its parts.") if is_flow else None
            )
        else:
            self.caution = sentences(_unknown_note(descendants))
        if is_flow or not (_may_have_children(descendants) or _is_submitting_children(self.target)):
            del self.fields["children"]


@ACTIONS.add(
    "cancel",
    _("Cancel task"),
    _("A waiting task is canceled immediately. A running task is asked to stop, and may still finish."),
    form=CancelForm,
    applies_to=lambda task: _is_cancelable(task) and task.state != TaskState.UNKNOWN,
)
@ACTIONS.add(
    "cancel-unknown",
    _("Cancel task"),
    _("The task will not run again, but must still be resolved. It ends as canceled if its work had no effect."),
    form=CancelForm,
    applies_to=lambda task: _is_cancelable(task) and task.state == TaskState.UNKNOWN,
)
def _cancel(operator: Operator, task: Task, data: FormData) -> Outcome:
    principal = allowed(operator, Right.CANCEL, task)
    scope = Scope.TASK if data.get("children") == KEEP_CHILDREN else Scope.TREE
    cancel = Cancel(reason=data["reason"], scope=scope, **guarded(operator, data))
    descendants_canceled = cancel_task(principal, task.pk, cancel).descendants
    descendants = count_unfinished(task.pk)
    keeps_children = scope is Scope.TASK and not children.is_flow(principal.namespace_id, task.pk)
    warning = (
        _describe(descendants) if keeps_children and _may_have_children(descendants) else _unknown_note(descendants)
    )
    results = {
        TaskState.CANCELED.value: _("The task was canceled."),
        TaskState.UNKNOWN.value: _("The task will be canceled unless its work has already taken effect."),
    }
    state = Task.objects.values_list("state", flat=True).get(task_id=task.pk)
    result = results.get(state, _("The worker was asked to stop the task."))
    children_note = _children_canceled(descendants_canceled) if descendants_canceled else None
    return Outcome(sentences(result, children_note, warning), is_warning=warning is not None)


def _can_cancel_only_children(task: Task) -> bool:
    if not task.attempts or _is_cancelable(task):  # A task that never ran has no children.
        return False
    descendants = count_unfinished(task.pk)
    # A task that succeeded has usually waited for its children, so an incomplete count is no reason to offer this.
    return descendants.cancelable > 0 if task.state == TaskState.SUCCEEDED else _may_have_children(descendants)


class CancelChildrenForm(ReasonForm):
    def prepare(self) -> None:
        self.caution = _describe(count_unfinished(self.target.pk))


@ACTIONS.add(
    "cancel-children",
    _("Cancel child tasks"),
    _("Waiting child tasks are canceled immediately. Running ones are asked to stop. This task does not change."),
    form=CancelChildrenForm,
    applies_to=_can_cancel_only_children,
)
def _cancel_children(operator: Operator, task: Task, data: FormData) -> Outcome:
    principal = allowed(operator, Right.CANCEL, task)
    only_descendants = Cancel(operator.actor, data["reason"], Scope.TREE, spares_root=True)
    descendants_canceled = cancel_task(principal, task.pk, only_descendants).descendants
    warning = _unknown_note(count_unfinished(task.pk))
    return Outcome(sentences(_children_canceled(descendants_canceled), warning), is_warning=warning is not None)
