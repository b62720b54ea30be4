"""Mails the project's ADMINS about unknown outcomes, refusals and *dead letters*, failed tasks that need attention.

The server decides when an *alert* is due, but only the project can send mail. The server gives each alert to the first
worker that asks, and hands it out again unless that worker confirms that it was mailed.

No alert contains arguments, keys or error messages.
"""

import logging
import threading
import time
from collections.abc import Mapping
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import NamedTuple

from django.conf import settings
from django.core.mail import mail_admins
from django.db import connections

from orbit_sdk.client import in_memory
from orbit_sdk.client.answers import any_object
from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.client.sensitive import task_with_payload
from orbit_sdk.contrib.django.models import OutboxCommand, OutboxEntry, OutboxState
from orbit_sdk.contrib.django.outbox.entries import database, decode_request, resendable
from orbit_sdk.contrib.django.server import links
from orbit_sdk.contrib.django.sharing.destinations import destination_of
from orbit_sdk.contrib.django.worker.polling import poll
from orbit_sdk.contrib.django.worker.task_worker import loaded_task, project_task
from orbit_sdk.encoding.names import Id
from orbit_sdk.encoding.typed_json import Model
from orbit_sdk.encoding.wire import Answer, post
from orbit_sdk.errors import InvalidRequest
from orbit_sdk.states import TaskState

_log = logging.getLogger("orbit_sdk.tasks")
CHECK_SECONDS = 60.0
# A search for refusals can be slow, so the next one waits at least this many times as long as it took.
PAUSE_RATIO = 100
PAUSE_SECONDS_MAX = 600.0
WAIT_SECONDS = 10.0  # for a mail to be sent
SENDERS_MAX = 10  # No alert is claimed while this many mails are still being sent.

_unknown_log = logging.getLogger("orbit_sdk.settled")
UNKNOWN_CHECK_SECONDS = 10.0


@dataclass(frozen=True)
class _Alert(Model):
    alert_id: Id
    subject: str
    text: str
    link: str


class AdminMail:
    """Claims alerts and mails them: `send_next` for unknown outcomes, and `send_failures` for the other kinds.

    Each thread needs its own instance.
    """

    def __init__(self, client: OrbitClient, options: Mapping[str, object], alias: str | None = None) -> None:
        self.site_url = links.site_url(options, alias) or client.credentials.url
        self._client = client
        self._has_given_url = bool(links.given_site_url(options))
        self._outbox_url = links.outbox_url(options, alias)
        self._link_advice = links.advice_for_links(options, alias)
        self._destination = destination_of(alias)
        self._senders: list[_Sender] = []

    def run(self, stopping: threading.Event) -> None:
        poll(stopping, self.send_failures, "mail ADMINS about failed tasks")

    def send_next(self) -> None:
        # A request without `kind` asks for unknown outcomes.
        for alert in self._claim({}):
            self._send(alert, "Check whether the work took effect, then record your decision:", self._link_of(alert))

    def send_failures(self) -> float:
        """Mail the due alerts about dead letters and refusals. Return the seconds until the next check."""
        if settings.DEBUG or not settings.ADMINS:  # Django mails no errors in development either.
            return CHECK_SECONDS
        for alert in self._claim({"kind": "DEAD_LETTERS"}):
            self._send(alert, "Fix the cause, then replay or dismiss the tasks:", self._link_of(alert))
        began_at = time.monotonic()
        refusals = find_refusals(self._destination)
        pause = max(CHECK_SECONDS, PAUSE_RATIO * (time.monotonic() - began_at))
        if refusals is not None:
            self._send_refusals(refusals)
        return min(pause, PAUSE_SECONDS_MAX)

    def _send_refusals(self, refusals: Refusals) -> None:
        """Mail the alert if the server says that it is due. The server knows no refusals, so the text is our own."""
        if not refusals.has_entries:  # Only commands were refused.
            advice, link = "The log of the relay has the details.", ""
        else:
            advice = "Fix the cause, then resend the tasks:"
            link = f"{self._outbox_url}?state__exact=REFUSED" if self._outbox_url else self._retry_command()
        for alert in self._claim({"kind": "REFUSALS", "latest_at": refusals.latest_at.isoformat()}):
            self._send(replace(alert, text=refusals.text), advice, link)

    def _retry_command(self) -> str:
        backend = f" --backend {self._destination}" if self._destination else ""
        return f"manage.py orbit_outbox_relay --once --retry-refused{backend}"

    def _claim(self, request: dict[str, str]) -> tuple[_Alert, ...]:
        self._confirm_sent()
        if not settings.ADMINS or len(self._senders) >= SENDERS_MAX:
            return ()
        return self._client.call(post("/v1/alerts:claim", request, _read_alerts))

    def _link_of(self, alert: _Alert) -> str:
        # The server's link is only a path unless it has an ORBIT_SITE_URL.
        if self._has_given_url or alert.link.startswith("/"):
            return f"{self.site_url}/admin/{alert.link.rpartition('/admin/')[2]}"
        return alert.link

    def _send(self, alert: _Alert, advice: str, link: str) -> None:
        """Start to mail an alert. One that takes longer than WAIT_SECONDS is confirmed at a later check."""
        # Advice about the project's settings does not apply to a command, or to the server's own URL.
        is_own_link = link.startswith(("/", self.site_url))
        link_advice = self._link_advice if is_own_link else ""
        paragraphs = (f"{alert.subject}.", alert.text, link_advice, f"{advice}\n{link}\n")
        sender = _Sender(alert, "\n\n".join(filter(None, paragraphs)))
        sender.start()
        self._senders.append(sender)
        sender.join(WAIT_SECONDS)
        self._confirm_sent()

    def _confirm_sent(self) -> None:
        ended = [sender for sender in self._senders if not sender.is_alive()]
        for sender in ended:
            if sender.has_sent:
                self._client.call(post(f"/v1/alerts/{sender.alert.alert_id}:confirm", {}, any_object))
            self._senders.remove(sender)


class _Sender(threading.Thread):
    """Sends one mail in a thread of its own.

    Django has no mail timeout by default, and a silent mail server must not keep the worker from stopping.
    """

    def __init__(self, alert: _Alert, body: str) -> None:
        super().__init__(name="orbit-mail", daemon=True)
        self.alert = alert
        self.has_sent = False
        self._body = body

    def run(self) -> None:
        try:
            mail_admins(f"Orbit: {self.alert.subject}", self._body)
            self.has_sent = True
        except Exception as error:  # The project's mail backend can raise anything.
            # Many projects mail their logged errors, which would fail in the same way.
            _log.warning("The mail to ADMINS failed and will be retried: %s: %s", type(error).__name__, error)
        finally:
            connections.close_all()  # Some backends store mail in the database.


def _read_alerts(answer: Answer) -> tuple[_Alert, ...]:
    alerts: tuple[_Alert, ...] = answer.member("items", tuple[_Alert, ...])
    return alerts


class Refusals(NamedTuple):
    text: str
    latest_at: datetime
    has_entries: bool


def find_refusals(destination: str) -> Refusals | None:
    refused = {"state": OutboxState.REFUSED, "destination": destination}
    commands = OutboxCommand.objects.using(database()).filter(**refused)
    changes = commands.filter(action=OutboxCommand.Action.SCHEDULE)
    commands = commands.exclude(action=OutboxCommand.Action.SCHEDULE)
    entries = resendable(OutboxEntry.objects.using(database()).filter(destination=destination))
    paragraphs, times = [], []
    entry = entries.order_by("updated_at").last()
    if entry is not None:
        paragraphs.append(f"Tasks: {entries.count()}\nLatest: {_handler_of(entry)} ({entry.error_code})")
        times.append(entry.updated_at)
    command = commands.order_by("next_attempt_at").last()  # For a refused command, this is the time of the refusal.
    if command is not None:
        latest = f"a {command.action.lower()} for the task {command.reference} ({command.error_code})"
        paragraphs.append(f"Cancels and signals: {commands.count()}\nLatest: {latest}")
        times.append(command.next_attempt_at)
    change = changes.order_by("next_attempt_at").last()
    if change is not None:
        # The schedule's name begins with that of its task. The part after the colon often identifies a customer.
        task_name = change.name.partition(":")[0]
        paragraphs.append(f"Changes of schedules: {changes.count()}\nLatest: {task_name} ({change.error_code})")
        times.append(change.next_attempt_at)
    if not times:
        return None
    return Refusals("\n\n".join(paragraphs), max(times).astimezone(UTC), has_entries=entry is not None)


def _handler_of(entry: OutboxEntry) -> str:
    try:
        return decode_request(entry.request).handler
    except InvalidRequest:
        return f"the unreadable entry {entry.pk}"


class UnknownTasks:
    """Logs each UNKNOWN attempt once per process, imports its task, and sends the alerts that are due."""

    def __init__(self, client: OrbitClient, mail: AdminMail | None = None) -> None:
        self._client = client
        self._mail = mail
        # Pairs of a task id and its number of attempts. `_seen` has all that the last check found. `_logged` lacks
        # those that Orbit is still resolving.
        self._seen: set[tuple[str, int]] = set()
        self._logged: set[tuple[str, int]] = set()

    def run(self, stopping: threading.Event) -> None:
        poll(stopping, self.check, "report UNKNOWN tasks")

    def check(self) -> float:
        unknown = self._client.list_tasks(states=[TaskState.UNKNOWN], page_size=200)
        task_by_attempt = {(task.task_id, task.attempts): task for task in unknown}
        self._logged.intersection_update(task_by_attempt)
        unlogged_attempts = task_by_attempt.keys() - self._logged
        resolving_ids = self._resolving() if unlogged_attempts else set()
        for attempt, task in task_by_attempt.items():
            if attempt not in self._logged and task.task_id not in resolving_ids:
                self._logged.add(attempt)
                message = "orbit: %s is UNKNOWN: check whether it took effect, then reconcile it %s"
                _unknown_log.warning(message, task.handler, self._where_to_reconcile(task.task_id))
            if attempt not in self._seen and loaded_task(task.handler) is None:
                self._import_module_of(task.task_id)
        self._seen = set(task_by_attempt)
        if task_by_attempt and self._mail is not None:
            self._mail.send_next()
        return UNKNOWN_CHECK_SECONDS

    def _import_module_of(self, task_id: str) -> None:
        """Import the task, so that its `on_settled` task is enqueued once an operator has reconciled it.

        The job that enqueues those is idle until this process has imported a task with that option.
        """
        project_task(task_with_payload(self._client, task_id))

    def _resolving(self) -> set[str]:
        """Return the ids of the tasks whose outcome Orbit is still finding out. They need no operator yet."""
        return {task.task_id for task in self._client.list_unknown_tasks(page_size=200) if not task.needs_operator}

    def _where_to_reconcile(self, task_id: str) -> str:
        if self._client is in_memory.orbit:  # It has no admin site.
            return "with reconcile_task()"
        site = self._mail.site_url if self._mail else self._client.credentials.url
        return f"at {site}/admin/tasks_app/task/{task_id}/change/"
