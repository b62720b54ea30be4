"""The admin action that retries a deletion for which the storage node has reported an error."""

from django.utils.translation import gettext_lazy as _

from lifecycle_app.domain.deletion import retry_as_operator
from lifecycle_app.domain.reconciliation import Right
from lifecycle_app.models import OperationIntent
from lifecycle_app.statuses import DisplayStatus
from tasks_app.admin.forms.actions import AdminAction, FormData, Outcome
from tasks_app.domain.operators.rights import Operator


def _retry(operator: Operator, intent: OperationIntent, values: FormData) -> Outcome:
    reason = values["reason"]
    retry_as_operator(operator, intent.namespace_id, intent.gid, operation_id=intent.operation_id, reason=reason)
    return Outcome(_("Orbit will ask the storage node to delete the files again."))


RETRY_DELETION = AdminAction(
    name="retry-deletion",
    title=_("Retry deletion"),
    effect=_("Asks the storage node to delete the files again. The download is kept until the node confirms."),
    right=Right.RECONCILE,
    run=_retry,
    applies_to=lambda intent: intent.task is not None and intent.task.status == DisplayStatus.DELETE_FAILED,
    # The action is refused if the download was deleted and created again while the form was open.
    seen=lambda intent: intent.operation_id,
)
