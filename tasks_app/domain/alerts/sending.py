"""The periodic job that logs incidents, and sends alerts to the server's mail addresses and chat webhook.

Every server runs it, one *step* at a time, but skips it while the query `next_alert_sql` gives NULL. The *backlog*
searches, for stalled queues and dead letters, run less often than those for incidents.
"""

import html
import json
import math
import re
import smtplib
import ssl
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from email.message import EmailMessage
from email.utils import formatdate, make_msgid
from functools import partial
from typing import Final, NamedTuple

from django.conf import settings
from django.db.models import OuterRef, Subquery

from tasks_app.databases.index_hints import using_index
from tasks_app.databases.transactions import Tx
from tasks_app.domain.alerts import channels, problems
from tasks_app.domain.alerts.channels import Channel
from tasks_app.domain.alerts.problems import Kind, Problem, Summary
from tasks_app.domain.core.records import stopped
from tasks_app.models import Namespace, Task
from tasks_app.observability.telemetry import logger
from tasks_app.outbound import call_once

LOG_REPEAT_SECONDS: Final = 60  # between two log messages about an incident that keeps growing
BACKLOG_CHECK_SECONDS: Final = 60.0
# How long one destination may take per step. A slow one continues in the next step, so that it does not delay others.
TURN_SECONDS: Final = 30.0

TIMEOUT_SECONDS: Final = 15

Send = Callable[[Summary], None]


class _Search(NamedTuple):
    namespace_id: str
    kind: Kind
    find: Callable[[], Sequence[Problem]]


class Alerts:
    def __init__(self) -> None:
        self._backlog_checked_at = -math.inf

    def step(self) -> None:
        searches = []
        for namespace_id in _namespaces_with("UNKNOWN"):
            _log_incidents(namespace_id)
            find = partial(problems.incidents_needing_person, namespace_id)
            searches.append(_Search(namespace_id, Kind.INCIDENTS, find))
        configured = configured_destinations()
        if configured and time.monotonic() - self._backlog_checked_at >= BACKLOG_CHECK_SECONDS:
            self._backlog_checked_at = time.monotonic()
            searches += _backlog_searches()
        for destination, send in configured.items():
            _send_due(destination, send, searches)


def next_alert_sql(tx: Tx) -> str:
    """Returns a query for when the job is due: 0 for now, or NULL without destinations and UNKNOWN tasks."""
    if configured_destinations():
        return "SELECT 0"
    incident = (
        f"SELECT 0 FROM orbit_task t{tx.dialect.force_index('task_needing_attention')}"
        " WHERE t.namespace_id = n.namespace_id AND t.attention = 'UNKNOWN' ORDER BY t.task_id LIMIT 1"
    )
    return f"SELECT MIN(({incident})) FROM orbit_namespace n"


def _log_incidents(namespace_id: str) -> None:
    """Logs new and growing incidents. The log is a channel too, so that only one server reports each."""
    # The log needs little protection from bursts, so its allowance of alerts is refilled every second.
    channel = Channel(namespace_id, Kind.INCIDENTS, "log", repeat_seconds=LOG_REPEAT_SECONDS, refill_seconds=1)
    while claim := channels.claim(channel, partial(problems.all_incidents, namespace_id)):
        tenant = problems.tenant_name(namespace_id)
        for problem in claim.problems:
            extra = {"tenant": tenant, "count": problem.count, **problem.facts, "link": problems.link_to(problem.path)}
            logger.warning("tasks have an unknown outcome", extra=extra)
        channels.confirm(channel, claim.claim_id)


def _backlog_searches() -> Iterator[_Search]:
    # A namespace whose stall has ended is searched too, so that its next stall counts as a new one.
    for namespace_id in sorted(problems.stalled_namespaces() | channels.namespaces_alerted(Kind.STALLED_QUEUES)):
        yield _Search(namespace_id, Kind.STALLED_QUEUES, partial(problems.stalled_queues, namespace_id))
    for namespace_id in sorted({*_namespaces_with("DEAD"), *stopped.namespace_ids()}):
        yield _Search(namespace_id, Kind.DEAD_LETTERS, partial(problems.dead_letters, namespace_id))


def _send_due(destination: str, send: Send, searches: Sequence[_Search]) -> None:
    ends_at = time.monotonic() + TURN_SECONDS
    for namespace_id, kind, find in searches:
        channel = Channel(namespace_id, kind, destination)
        while claim := channels.claim(channel, find):
            try:
                send(problems.summarize(namespace_id, kind, claim.problems))
            # The channel stays claimed until its claim expires, which ends the inner loop. Other channels are still
            # tried, because the destination may have refused only this text.
            except NotSent as error:
                extra = {"destination": destination, "reason": str(error)}
                logger.error("alert could not be sent and will be retried", extra=extra)
            else:
                channels.confirm(channel, claim.claim_id)
            if time.monotonic() > ends_at:
                return


def _namespaces_with(attention: str) -> list[str]:
    """Returns the namespaces that have dead letters ("DEAD") or UNKNOWN tasks ("UNKNOWN").

    It takes one index seek for each namespace, because the planner could turn EXISTS into a scan of all tasks.
    """
    tasks = using_index(Task.objects.filter(namespace_id=OuterRef("pk"), attention=attention), "task_needing_attention")
    firsts = Namespace.objects.values_list("pk", Subquery(tasks.order_by("task_id").values("task_id")[:1]))
    return [namespace_id for namespace_id, task_id in firsts if task_id]


class NotSent(Exception):
    """An alert was not delivered. The message is logged, so it must contain no secret."""


def configured_destinations() -> dict[str, Send]:
    senders: dict[str, Send] = {}
    if settings.ORBIT.alert_webhook_url:
        senders["webhook"] = _post
    if settings.ORBIT.alert_emails:
        senders["mail"] = _mail
    return senders


def _post(summary: Summary) -> None:
    # Tenants choose the names. A code block turns off formatting, and a zero-width space keeps a name from closing the
    # block or mentioning somebody.
    plain = re.sub("[`@]", "\\g<0>\u200b", f"Orbit: {summary.subject}\n\n{summary.text}")
    text = f"```\n{html.escape(plain, quote=False)}\n```\n{summary.link}"
    url, content = settings.ORBIT.alert_webhook_url or "", json.dumps({"text": text}).encode()
    answer = call_once("POST", url, timeout_ms=TIMEOUT_SECONDS * 1000, body_bytes_max=4096, content=content)
    if not answer.is_success:
        raise NotSent(answer.status or answer.fault)


def _mail(summary: Summary) -> None:
    recipients = settings.ORBIT.alert_emails
    sender = settings.ORBIT.alert_sender or recipients[0]
    message = EmailMessage()
    message["Subject"] = f"[Orbit] {summary.subject}"
    message["From"] = sender
    message["To"] = ", ".join(recipients)
    message["Date"] = formatdate()
    message["Message-ID"] = make_msgid(domain=sender.partition("@")[2])
    message.set_content(f"{summary.subject}.\n\n{summary.text}\n\n{summary.link}\n", cte="quoted-printable")
    try:
        refused = _submit(message)
    # Only the code is reported, because the reply's text may quote the login.
    except smtplib.SMTPResponseException as error:
        raise NotSent(f"{type(error).__name__} {error.smtp_code}") from None
    except OSError as error:
        raise NotSent(f"{type(error).__name__}: {error}") from None
    # This does not raise, because a retry would repeat the mail for the recipients that got it.
    if refused:
        logger.error("the mail server refused some recipients of an alert", extra={"recipients": refused})


def _submit(message: EmailMessage) -> list[str]:
    """Returns the recipients that the server refused. It logs in only over TLS."""
    server = settings.ORBIT.smtp_url
    assert server is not None
    client: smtplib.SMTP
    if server.has_tls:
        context = ssl.create_default_context()
        client = smtplib.SMTP_SSL(server.host, server.port, timeout=TIMEOUT_SECONDS, context=context)
    else:
        client = smtplib.SMTP(server.host, server.port, timeout=TIMEOUT_SECONDS)
    with closing(client):
        if server.user:
            if not server.has_tls:
                client.starttls(context=ssl.create_default_context())
            client.login(server.user, server.password)
        refused = client.send_message(message)
        with suppress(OSError):  # The mail has been accepted.
            client.quit()
    return list(refused)
