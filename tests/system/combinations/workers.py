"""A worker that moves one message at a time.

It runs tasks with the SDK's handlers, and its messages pass through the server's parser and message handlers. Only the
socket, the threads and the server's choice among workers are missing. An attempt's code counts as running from its
start until its report, although its function is called at one moment in between.
"""

import json
from concurrent.futures import Future
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial
from types import SimpleNamespace

from django.utils import timezone

from orbit_sdk.contract.worker_frames import Answer, encode
from orbit_sdk.encoding.jsoncodec import decode
from orbit_sdk.worker.handling.context import Context, OfferedTask
from orbit_sdk.worker.outcomes import Cancelled, Fail, Report, lost
from orbit_sdk.worker.running.execution import execute
from orbit_sdk.worker.running.inquiries import find_answer, wait_in_lasting_loop
from orbit_sdk.worker.session.inquiries import Inquiry
from orbit_sdk.worker.session.messages import Profile, read_frame
from orbit_sdk.worker.session.step_pages import StepPages
from orbit_sdk.worker.workflows.publishing import ChildPublisher
from orbit_sdk.worker.workflows.steps import Steps
from tasks_app import ids
from tasks_app.domain.core.claims import claims
from tasks_app.domain.core.claims.values import UnsafeStarts
from tasks_app.domain.core.dispatch import run_cycle
from tasks_app.domain.tenants import credentials
from tasks_app.instants import process_now_us
from tasks_app.rules.attempt_items import Starter
from tasks_app.runtime.overload import UNLOADED
from tests.system.combinations.installation import LEASE_SECONDS
from workers_app import sessions
from workers_app.connections import commit_queues, handshake
from workers_app.connections.attempt_messages import AttemptMessages
from workers_app.connections.inquiry_messages import InquiryMessages
from workers_app.connections.owned_attempts import OwnedAttempt, OwnedAttempts
from workers_app.protocol import server_messages
from workers_app.protocol.client_messages import parse_client_message

SLOTS = 3
RENEWAL_SECONDS = LEASE_SECONDS / 3
_ANSWERS = {"start": "started", "renew": "renewed", "step": "stepped", "finish": "finished", "release": "released"}


@dataclass(eq=False)
class Attempt:
    """An offer that a worker holds. It has a `context` once it has started, and a `report` once it has run."""

    worker: Worker
    offer: dict
    task: object = None  # its entry in the history
    context: Context | None = None
    report: Report | None = None
    lease_until: datetime | None = None
    renew_at: datetime | None = None
    was_cut_off: bool = False  # Its worker has been unable to reach Orbit for a while.
    is_busy: bool = False  # One of its messages or its function is under way, and other actors move in between.

    @property
    def name(self):
        return self.task.name

    @property
    def task_id(self):
        return self.offer["task"]["task_id"]

    @property
    def has_lease(self):
        return self.lease_until is not None and timezone.now() < self.lease_until

    def item(self, members=""):
        return f'{{"attempt_id":"{self.offer["attempt_id"]}","fencing_token":"{self.offer["fencing_token"]}"{members}}}'


class Worker:
    def __init__(self, name, client, handlers, queue_ids, *, starts_on_offer):
        self.name = name
        self.attempts = []
        self._handlers = handlers
        self._publisher = ChildPublisher(client.credentials)
        self._starts_on_offer = starts_on_offer
        by_name = {(handler.name, handler.version): handler for handler in handlers}
        reconcilers = {key: handler.reconciler for key, handler in by_name.items() if handler.reconciler}
        profile = Profile(name, SLOTS, SLOTS, queue_ids, list(by_name), reconcilers=reconcilers)
        self._open_session(client.credentials.token, parse_client_message(profile.hello(SLOTS, None)))

    def _open_session(self, token, hello):
        self._kept_steps = {}  # by task; they outlast restores, as in a worker that keeps running
        principal, connection_id = credentials.authenticate(token), ids.new_id(process_now_us())
        opened = sessions.open_session(principal, hello, node_id="node", connection_id=connection_id)
        self._capabilities = opened.capabilities
        self._claimant = handshake.claimant(principal, hello, opened)
        self._inquiries = InquiryMessages(principal, hello, opened, _DirectPool())
        self._messages = AttemptMessages(
            owned=OwnedAttempts(),
            queues=SimpleNamespace(
                dispatch=_DirectQueue(lambda items: run_cycle(commit_queues._with_tasks(items)).results),
                renew=_DirectQueue(commit_queues._renew),
                step=_DirectQueue(commit_queues._record_steps),
                pool=_DirectPool(),
            ),
            clock=SimpleNamespace(now_us=process_now_us),
            load=UNLOADED,
            principal=principal,
            starter=Starter(
                principal.credential_id,
                opened.session_id,
                self.name,
                True,
                self._inquiries.declarations,
                reads_pages=True,
            ),
            accepts_late_results=hello.late_results,
            connection_id=connection_id,
        )

    def claim(self, queue_ids):
        """Returns a new attempt from the first of the queues that has a task for this worker, or None."""
        for queue_id in queue_ids:
            if queue_id in self._claimant.queue_ids:
                for offer in claims.claim(self._request(queue_id)).offers:
                    return self._take(offer)
        return None

    def claim_with(self, intake, *, is_heard):
        """Runs the cycle that accepts the intake's tasks, and returns its attempt, or None."""
        queue_id = next((own for own in self._claimant.queue_ids if own in dict(intake.new_work)), None)
        if queue_id is None:
            return None
        starts = UnsafeStarts(limit=None, is_alive=lambda: is_heard)
        claimed = run_cycle([], self._request(queue_id, unsafe_starts=starts), intake).claimed
        return self._take(claimed.offers[0]) if claimed and claimed.offers else None

    def _request(self, queue_id, **options):
        starter = self._messages.starter if self._starts_on_offer else None
        return claims.ClaimRequest(self._claimant, (queue_id,), 1, starter=starter, free_slots=1, **options)

    def _take(self, offer):
        self._messages.owned.add(OwnedAttempt.of(offer.task, is_delivered=True))
        capability = self._capabilities[offer.task.handler_ref]
        attempt = Attempt(self, decode(server_messages.offer(offer, capability, self._claimant.policy)))
        self.attempts.append(attempt)
        if "started" in attempt.offer:
            self._begin(attempt, attempt.offer["started"])
        return attempt

    def start(self, attempt):
        kept = self._kept_steps.get(attempt.task_id)
        item = json.loads(attempt.item()) | ({} if kept is None else {"steps_since": kept.attempt_id})
        reply = self._exchange("start", json.dumps(item))
        answer = decode(reply)["items"][0]
        if answer["status"] == "STARTED":
            (started,) = read_frame(reply).items
            pages = StepPages(kept if started.only_changes else None)
            pages.add(started.steps or (), started.steps_cursor)
            assert pages.cursor is None, "these workflows fit into one page"
            steps = self._kept_steps[attempt.task_id] = pages.result(started.attempt_id)
            self._begin(attempt, answer, steps.records)
        else:
            self.attempts.remove(attempt)
        return answer["status"] == "STARTED"

    def release(self, attempt):
        self._send("release", attempt.item())
        self.attempts.remove(attempt)

    def _begin(self, attempt, started, steps=frozendict()):
        task = OfferedTask(attempt.offer["task"])
        attempt.context = Context(
            attempt_id=attempt.offer["attempt_id"],
            fencing_token=attempt.offer["fencing_token"],
            task=task,
            publisher=self._publisher,
        )
        if self._handler_of(attempt.offer["task"]).steps:
            record = partial(self._record_step, attempt)
            attempt.context._steps = Steps(task, steps, record, in_coroutine=False, now=timezone.now)
        self._note_lease(attempt, started)

    def _handler_of(self, task):
        return self._handlers.get(task["handler"], task["handler_version"])

    def _note_lease(self, attempt, answer):
        attempt.renew_at = timezone.now() + timedelta(seconds=RENEWAL_SECONDS)
        if "lease_until" in answer:
            attempt.lease_until = datetime.fromisoformat(answer["lease_until"])
        else:
            attempt.lease_until = None

    def renew_due(self):
        """Like the SDK's worker, it also renews the attempts that have lost their leases, for as long as they run."""
        for attempt in list(self.attempts):
            if attempt in self.attempts and attempt.context and attempt.renew_at <= timezone.now():
                self._note_lease(attempt, self._send("renew", attempt.item()))

    def call_function(self, attempt):
        if reason := _reason_to_stop(attempt):
            attempt.context._cancel(reason)
        attempt.report = execute(self._handler_of(attempt.offer["task"]), attempt.context, with_traceback=False)

    def _record_step(self, attempt, name, event, result, wait=None, *, is_atomic=False):
        members = f',"name":{json.dumps(name)},"event":"{event}"'
        if event == "DONE" and result is not None:
            members += f',"result":{result}'
        if wait is not None:
            members += f',"wait":"{wait}"'
        if is_atomic:
            members += ',"atomic":true'
        answer = self._send("step", attempt.item(members))
        recorded = Future()
        if answer["status"] == "LOST":
            attempt.context._cancel("LEASE_LOST")
            recorded.set_exception(Cancelled("LEASE_LOST"))
        elif answer["status"] == "INVALID":
            recorded.set_exception(Fail(answer["code"], answer["message"]))
        else:
            if answer.get("cancel_requested"):
                attempt.context._cancel("REQUESTED")
            recorded.set_result(None)
        return recorded

    def finish(self, attempt):
        """Sends the report, and returns the server's answer."""
        if not attempt.has_lease and attempt.report.outcome not in ("SUCCEEDED", "FAILED"):
            attempt.report = lost("LEASE_LOST", "it ended after it had lost its lease")
        lease = attempt.offer["attempt_id"], attempt.offer["fencing_token"]
        answer = self._send("finish", encode(attempt.report.item(*lease)).decode())
        if answer["status"] == "INVALID" and attempt.has_lease:
            self._send("finish", encode(Report("FAILED", code="REPORT_REFUSED", retryable=False).item(*lease)).decode())
        self.attempts.remove(attempt)
        return answer

    def answer_inquiry(self):
        """Answers one inquiry, and returns its task's id and the finding. Returns None if none is due."""
        asked = self._ask('{"type":"inquire","seq":1}').get("inquiry")
        if asked is None:
            return None
        task = asked["task"]
        inquiry = Inquiry(asked["inquiry_id"], asked["kind"], task, asked["fencing_token"], asked.get("attempt_id", ""))
        handler = self._handler_of(task)
        answer = find_answer(inquiry, handler, wait_in_lasting_loop, with_traceback=False, publisher=self._publisher)
        self._ask(encode(Answer(1, task["task_id"], inquiry.inquiry_id, *answer.members())).decode())
        return task["task_id"], answer.finding

    def _ask(self, frame):
        return decode(_result_of(self._inquiries.reply_to(parse_client_message(frame))))

    def _send(self, kind, item):
        return decode(self._exchange(kind, item))["items"][0]

    def _exchange(self, kind, item):
        message = parse_client_message(f'{{"type":"{kind}","seq":1,"items":[{item}]}}')
        results = _result_of(getattr(self._messages, kind)(message.items))
        return server_messages.answer(_ANSWERS[kind], re=1, items=results)


def _reason_to_stop(attempt):
    """What a server's `cancel` message or the worker's own clock would have told the attempt by now."""
    context, now = attempt.context, timezone.now()
    if not attempt.has_lease:
        return "LEASE_LOST"
    if attempt.task.is_asked_to_stop:
        return "REQUESTED"
    if context.deadline is not None and context.deadline <= now:
        return "DEADLINE" if context.deadline == context.task.deadline_at else "ATTEMPT_TIMEOUT"
    return None


class _DirectQueue:
    def __init__(self, transaction):
        self._transaction = transaction

    async def run(self, items, *, application_id, may_wait=None):
        return self._transaction(items)


class _DirectPool:
    async def run(self, function, *, key):
        return function()


def _result_of(coroutine):
    """Runs a coroutine that never waits. An event loop would keep Django from using the database."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return stop.value
    raise AssertionError("the server's message handler has waited")
