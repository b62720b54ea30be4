"""Runs the server's alert job against local stand-ins."""

import json
import math
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from email.message import EmailMessage
from unittest import mock

from django.conf import settings
from django.test import override_settings

from orbit_project.config.configuration import BY_NAME
from tasks_app.domain.alerts import channels, problems
from tasks_app.domain.alerts.sending import Alerts
from tasks_app.domain.core.attempts import attempts
from tasks_app.models import AlertChannel
from tasks_app.rules.attempt_items import Declaration, StartItem
from tests.support.mail_server import MailServer
from tests.tasks_app import factories as f


@contextmanager
def alerting(**environ: str) -> Iterator[None]:
    """Applies these server settings. An incident is due as soon as it is complete, even on a slow machine."""
    values = {BY_NAME[name].attribute: BY_NAME[name].kind.parse(text) for name, text in environ.items()}
    with (
        override_settings(ORBIT=replace(settings.ORBIT, **values)),
        mock.patch.object(problems, "GATHER_SECONDS", 0),
        mock.patch.object(channels, "SLOW_SEARCH_SECONDS", math.inf),
    ):
        yield


@contextmanager
def mailing(site_url: str) -> Iterator[MailServer]:
    with MailServer() as server:
        smtp_url = f"smtp://127.0.0.1:{server.port}"
        with alerting(ORBIT_SITE_URL=site_url, ORBIT_ALERT_EMAILS="ops@example.com", ORBIT_SMTP_URL=smtp_url):
            yield server


def age_alerts(seconds: int) -> None:
    shift = seconds * f.SECOND
    for row in f.rows_of("orbit_alert_channel"):
        sent = json.dumps({key: [newest, at - shift] for key, (newest, at) in json.loads(row.sent).items()})
        times = {"next_at": row.next_at - shift, "refilled_at": row.refilled_at - shift}
        AlertChannel.objects.filter(pk=row.channel_id).update(sent=sent, **times)


def lose_with_reconcile(tenant: f.Tenant) -> None:
    offer = f.reserved(tenant)
    starter = f.starter(tenant, declarations={offer.task.handler_ref: Declaration(reconcile_after_ms=120_000)})
    attempts.move([StartItem(f.held(offer), starter)])
    f.lose(offer)


def link_in(mail: EmailMessage) -> str:
    return str(mail.get_content().split()[-1])


def mailed_link(site_url: str) -> str:
    """Sends the mail about the only incident, and returns its link."""
    with mailing(site_url) as server:
        Alerts().step()
    (mail,) = [one for one in server.got if "unknown outcome" in one["Subject"]]
    return link_in(mail)
