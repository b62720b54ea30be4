"""Sends a summary to the mail addresses and the chat webhook in the server's settings."""

import html
import json
import re
import smtplib
import ssl
from collections.abc import Callable
from contextlib import closing, suppress
from email.message import EmailMessage
from email.utils import formatdate, make_msgid
from typing import Final

from django.conf import settings

from tasks_app.domain.alerts.problems import Summary
from tasks_app.observability.telemetry import logger
from tasks_app.outbound.http_call import call_once

TIMEOUT_SECONDS: Final = 15

Send = Callable[[Summary], None]


class NotSent(Exception):
    """The message contains no secret."""


def configured() -> dict[str, Send]:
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
