"""The states of an intent with their allowed transitions, and the statuses that users see for a download."""

from enum import IntEnum, StrEnum
from typing import Final

from django.db import models
from django.utils.translation import gettext_lazy as _


class IntentState(models.TextChoices):
    RESERVED = "RESERVED", _("Reserved")  # The upstream has not been asked to accept the download yet.
    SUBMITTING = "SUBMITTING", _("Submitting")  # The call may have been made, and has no outcome yet.
    SUBMITTED = "SUBMITTED", _("Submitted")  # The upstream has accepted it, or an operator has said so.
    UNKNOWN = "UNKNOWN", _("Unknown")  # The outcome was lost. Reconciliation or a late answer resolves it.
    DELETE_PENDING = "DELETE_PENDING", _("Delete pending")  # A storage node or an operator must confirm it.
    DELETED = "DELETED", _("Deleted")


S = IntentState

TRANSITIONS: dict[IntentState, frozenset[IntentState]] = {
    S.RESERVED: frozenset({S.SUBMITTING}),
    S.SUBMITTING: frozenset({S.SUBMITTED, S.UNKNOWN}),
    S.SUBMITTED: frozenset({S.DELETE_PENDING}),
    S.UNKNOWN: frozenset({S.SUBMITTED}),
    S.DELETE_PENDING: frozenset({S.DELETED}),
    S.DELETED: frozenset({S.RESERVED}),
}

# In these states, no usage is metered and nothing is sent to a storage node. The intent can also be released, which
# removes its generation, so TRANSITIONS has no state for that outcome.
NOT_CERTAIN = frozenset({S.RESERVED, S.SUBMITTING, S.UNKNOWN})
CALL_MAY_BE_OPEN = frozenset({S.SUBMITTING, S.UNKNOWN})  # the process that made the call may still report its outcome
DELETING = frozenset({S.DELETE_PENDING, S.DELETED})
HAS_TASK = frozenset(set(S) - {S.DELETED})  # the states in which the intent has a row


class StorageProtocol(models.TextChoices):
    NEGOTIATING = "NEGOTIATING", _("Negotiating")  # authenticated; its hello may still come
    V2 = "V2", _("Version 2")
    LEGACY = "LEGACY", _("Legacy")  # It has only the frame types 1 to 3, so reports are not acknowledged.


class CommandAction(models.TextChoices):
    DOWNLOAD = "DOWNLOAD", _("Download")
    DELETE = "DELETE", _("Delete")


# What a storage node may be sent about an intent in each state; in all others, nothing.
COMMANDS: dict[str, CommandAction] = {S.SUBMITTED: CommandAction.DOWNLOAD, S.DELETE_PENDING: CommandAction.DELETE}


# What a storage node is told about its report.
class AckResult(models.TextChoices):
    APPLIED = "APPLIED", _("Applied")  # something changed
    IGNORED = "IGNORED", _("Ignored")  # nothing changed
    DUPLICATE = "DUPLICATE", _("Duplicate")  # a report with this ID has arrived before


class Decision(models.TextChoices):
    SUBMITTED = "SUBMITTED", _("Mark as submitted")
    NOT_SUBMITTED = "NOT_SUBMITTED", _("Mark as not submitted")
    LOOKUP = "LOOKUP", _("Check upstream")
    DELETED = "DELETED", _("Confirm deletion")
    REASSIGN = "REASSIGN", _("Reassign storage node")


# The decisions that an operator may make about an intent in each state.
DECISIONS: dict[IntentState, frozenset[Decision]] = {
    S.RESERVED: frozenset(),
    S.SUBMITTING: frozenset(),
    S.SUBMITTED: frozenset({Decision.REASSIGN}),
    S.UNKNOWN: frozenset({Decision.SUBMITTED, Decision.NOT_SUBMITTED, Decision.LOOKUP}),
    S.DELETE_PENDING: frozenset({Decision.DELETED}),
    S.DELETED: frozenset(),
}


class DisplayStatus(StrEnum):
    SUBMITTING = "SUBMITTING"
    SUBMITTED = "SUBMITTED"
    DOWNLOADING = "DOWNLOADING"
    WAITING_COMPRESSION = "WAITING_COMPRESSION"
    COMPRESSING = "COMPRESSING"
    COMPLETE = "COMPLETE"
    SUBMIT_UNKNOWN = "SUBMIT_UNKNOWN"
    DELETE_PENDING = "DELETE_PENDING"
    DELETE_FAILED = "DELETE_FAILED"


D = DisplayStatus

# A release leaves no row, so this status appears only in a notification.
RELEASED: Final = "RELEASED"

TEXTS: Final[dict[str, dict[str, str]]] = {
    D.SUBMITTING: {"zh": "提交中", "en": "Submitting"},
    D.SUBMITTED: {"zh": "已提交", "en": "Submitted"},
    D.DOWNLOADING: {"zh": "下载中", "en": "Downloading"},
    D.WAITING_COMPRESSION: {"zh": "等待压缩", "en": "Waiting for compression"},
    D.COMPRESSING: {"zh": "压缩中", "en": "Compressing"},
    D.COMPLETE: {"zh": "下载完成", "en": "Complete"},
    D.SUBMIT_UNKNOWN: {"zh": "提交未知", "en": "Submission unknown"},
    D.DELETE_PENDING: {"zh": "待删除", "en": "Waiting for deletion"},
    D.DELETE_FAILED: {"zh": "删除失败", "en": "Deletion failed"},
}


class NodeStatus(IntEnum):
    """The codes with which storage nodes report progress. Never renumber them."""

    DOWNLOADING = 1
    WAITING_COMPRESSION = 2
    COMPRESSING = 3
    COMPLETE = 4


DISPLAY_STATUSES: Final = {status: DisplayStatus[status.name] for status in NodeStatus}
