"""Fetches due inquiries from the server one at a time, and sends their answers."""

from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from orbit_sdk.contract import server_frames, worker_frames
from orbit_sdk.encoding.jsoncodec import Numbers
from orbit_sdk.worker.session.messages import Request, Requests, members_of
from orbit_sdk.worker.workflows.reconciling import Answer

CALLS_MAX = 4  # Reconcile functions run beside the slots, so that busy slots do not delay them.
SLOW_SECONDS = 5.0  # After this long, a call is *slow*, and delays neither other inquiries nor a shutdown.


@dataclass(frozen=True, eq=False)
class Inquiry:
    inquiry_id: str
    kind: str
    task: Mapping[str, Any]
    fencing_token: str
    attempt_id: str = ""  # Empty if the attempt's row was lost when the server's database was restored.
    call: Mapping[str, Any] | None = None  # For STEP, the reconcile function and the arguments that the step recorded.


class Inquiries:
    """The runtime removes each inquiry from `taken`, and later passes it to `answer`."""

    def __init__(self, requests: Requests, log_event: Callable[..., None]) -> None:
        self._requests = requests
        self._log_event = log_event
        self.are_due = False  # The server has said that it has inquiries for this worker.
        self.taken: deque[Inquiry] = deque()
        self._is_asking = False
        # The calls of reconcile functions that are not slow yet, with the time at which each will be.
        self._slow_at: dict[Inquiry, float] = {}
        self._answers: dict[Inquiry, Answer] = {}  # Not acknowledged yet.
        self._unsent: deque[Inquiry] = deque()

    @property
    def idle(self) -> bool:
        return not self._is_asking and not self._slow_at

    def disconnected(self) -> None:
        self.are_due = self._is_asking = False
        self._unsent = deque(self._answers)

    def expire(self, now: float) -> None:
        """Stop counting slow calls. Their answers are still sent."""
        self._slow_at = {inquiry: slow_at for inquiry, slow_at in self._slow_at.items() if now < slow_at}

    def answer(self, inquiry: Inquiry, answer: Answer) -> None:
        self._answers[inquiry] = answer
        self._unsent.append(inquiry)

    def frames(self, *, may_take: bool) -> list[str]:
        """Return the answers to send. With `may_take`, also ask for another inquiry if there is room for it."""
        frames = []
        while self._unsent and self._requests.has_room_for("answer"):
            inquiry = self._unsent.popleft()
            members = inquiry.task["task_id"], inquiry.inquiry_id, *self._answers[inquiry].members()
            frames.append(self._requests.frame(worker_frames.Answer, *members, subjects=[inquiry]))
        has_room_for_call = not self._is_asking and len(self._slow_at) < CALLS_MAX
        if self.are_due and may_take and has_room_for_call and self._requests.has_room:
            self._is_asking = True
            frames.append(self._requests.frame(worker_frames.Inquire))
        return frames

    def on_inquired(self, message: server_frames.Inquired, numbers: Numbers, now: float) -> None:
        self._is_asking = False
        sent = message.inquiry
        if sent is None:
            self.are_due = False
            return
        task, call = members_of(sent.task, numbers), members_of(sent, numbers).get("call")
        inquiry = Inquiry(sent.inquiry_id, sent.kind, task, sent.fencing_token, sent.attempt_id or "", call)
        self._slow_at[inquiry] = now + SLOW_SECONDS
        self.taken.append(inquiry)

    def on_answered(self, inquiry: Inquiry, message: server_frames.Answered) -> None:
        answer = self._answers.pop(inquiry)
        self._slow_at.pop(inquiry, None)
        task = {"handler": inquiry.task["handler"], "task_id": inquiry.task["task_id"]}
        if message.status == "COMMITTED":
            self._log_event("task_reconciled", **task, finding=answer.finding, state=message.state)
        elif message.status == "INVALID":
            self._log_event("answer_refused", **task, code=message.code, message=message.message)

    def on_request_failed(self, request: Request) -> None:
        if request.kind == "inquire":
            self._is_asking = False
        else:
            self._unsent.extend(request.subjects)
