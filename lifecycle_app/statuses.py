"""The statuses that users see for a download, with Chinese and English texts."""

from enum import IntEnum, StrEnum
from typing import Final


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
