"""Mails the server's alerts about unknown outcomes to the project's ADMINS.

The server decides when an alert is due and gives it to one worker. It offers the alert again unless it is confirmed.
"""

import logging
import threading
from collections.abc import Mapping
from dataclasses import dataclass

from django.conf import settings
from django.core.mail import mail_admins
from django.db import connections

from orbit_sdk.client.answers import any_object
from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.contrib.django.server.options import node_options
from orbit_sdk.encoding.names import Id
from orbit_sdk.encoding.typed_json import Model
from orbit_sdk.encoding.wire import Answer, post
from orbit_sdk.errors import NotFound

_log = logging.getLogger("orbit_sdk.tasks")
WAIT_SECONDS = 10.0
SENDERS_MAX = 10


@dataclass(frozen=True)
class _Alert(Model):
    alert_id: Id
    subject: str
    text: str
    link: str


class AdminMail:
    """`options` are the OPTIONS of the backend."""

    def __init__(self, client: OrbitClient, options: Mapping[str, object]) -> None:
        self._client = client
        self._site_url = _public_url(options) or client.credentials.url
        self._senders: list[_Sender] = []
        self._has_warned = False

    def send_next(self) -> None:
        """Send one alert, if one is due. Raises OrbitError."""
        self._confirm_sent()
        if not settings.ADMINS or len(self._senders) >= SENDERS_MAX:
            return
        for alert in self._claim():
            sender = _Sender(alert, self._site_url)
            sender.start()
            self._senders.append(sender)
            sender.join(WAIT_SECONDS)
        self._confirm_sent()

    def _claim(self) -> tuple[_Alert, ...]:
        try:
            return self._client.call(post("/v1/alerts:claim", {}, _read_alerts))
        except NotFound:
            if not self._has_warned:
                _log.warning("ADMINS get no mail about unknown outcomes until you upgrade the Orbit server.")
            self._has_warned = True
            return ()

    def _confirm_sent(self) -> None:
        for sender in [one for one in self._senders if not one.is_alive()]:
            if sender.has_sent:
                self._client.call(post(f"/v1/alerts/{sender.alert.alert_id}:confirm", {}, any_object))
            self._senders.remove(sender)


class _Sender(threading.Thread):
    """Django has no mail timeout by default, and a silent mail server must not keep the worker from stopping."""

    def __init__(self, alert: _Alert, site_url: str) -> None:
        super().__init__(name="orbit-mail", daemon=True)
        self.alert = alert
        self.has_sent = False
        self._link = site_url + alert.link if alert.link.startswith("/") else alert.link

    def run(self) -> None:
        advice = "Check whether the work took effect, then record your decision:"
        body = f"{self.alert.subject}.\n\n{self.alert.text}\n\n{advice}\n{self._link}\n"
        try:
            mail_admins(f"Orbit: {self.alert.subject}", body)
            self.has_sent = True
        except Exception as error:  # The project's mail backend can raise anything.
            # Many projects mail their logged errors, which would fail in the same way.
            _log.warning("The mail to ADMINS failed and will be retried: %s: %s", type(error).__name__, error)
        finally:
            connections.close_all()  # Some backends store mail in the database.


def _read_alerts(answer: Answer) -> tuple[_Alert, ...]:
    alerts: tuple[_Alert, ...] = answer.member("items", tuple[_Alert, ...])
    return alerts


def _public_url(options: Mapping[str, object]) -> str:
    """The address of NODE's admin site if it is behind a proxy. The worker itself uses an internal address."""
    node = node_options(options)
    if node is None:
        return ""
    hosts = [host for host in node.allowed_hosts if not host.startswith((".", "*"))]
    is_proxied = hosts and "ORBIT_TRUSTED_PROXIES" in node.server_settings
    return node.url or (f"https://{hosts[0]}" if is_proxied else "")
