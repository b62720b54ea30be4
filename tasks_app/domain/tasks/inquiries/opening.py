"""Opens inquiries about tasks that may have run since a backup was taken."""

from tasks_app.domain.tasks import inquiry_rows
from tasks_app.domain.tasks.rows import TaskRow
from tasks_app.domain.tasks.transitions import Ledger
from tasks_app.states import InquiryKind, Steps


def ask_after_restore(ledger: Ledger, row: TaskRow) -> None:
    """Lets any worker that can reconcile the handler answer for a locked UNKNOWN task, whose attempts may be missing.

    A task with steps is left to an operator, because later steps may have run too.
    """
    inquiry_rows.open_inquiry(ledger.tx, row, InquiryKind.RESTORED)
    if row.steps >= Steps.RECORDED:
        ledger.also(*inquiry_rows.close_statement(row.task_id))
