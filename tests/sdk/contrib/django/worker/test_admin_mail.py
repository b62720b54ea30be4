"""The mail that a Django project's ADMINS get about unknown outcomes."""

import os
import signal
import threading
from contextlib import ExitStack
from pathlib import Path
from unittest import mock
from urllib.parse import urlencode

import django
import httpx2
import pytest
from django.core import mail
from django.core.mail.backends import locmem
from django.test import Client, override_settings

from orbit_sdk import OrbitClient
from orbit_sdk.contrib.django.worker import admin_mail
from orbit_sdk.contrib.django.worker.admin_mail import AdminMail
from orbit_sdk.contrib.django.worker.unknown import UnknownTasks
from orbit_sdk.credentials import Credentials
from orbit_sdk.encoding.wire import Request, Response
from tasks_app.models import AlertChannel, Inquiry
from tests.support.alerts import alerting, link_in, lose_with_reconcile
from tests.support.deadlines import end_current_leases
from tests.support.fixtures import migrated_database
from tests.support.mail_server import MailServer
from tests.support.sdk.node_project import SECONDS, SECRET_KEY, SETTINGS, TASKS, Project
from tests.support.waiting import eventually
from tests.tasks_app import factories as f
from tests.tasks_app.factories import Tenant

INTERNAL = "http://127.0.0.1:8470"
PROXIED = {"ALLOWED_HOSTS": [".example.com", "orbit.example.com"], "SETTINGS": {"ORBIT_TRUSTED_PROXIES": "127.0.0.1"}}
ADMINS = ["ana@example.com"] if django.VERSION >= (6,) else [("Ana", "ana@example.com")]


def client_of(tenant: Tenant, *, has_alerts: bool = True) -> OrbitClient:
    """A client that calls the API in this process."""

    def send(request: Request, *, timeout: float) -> Response:
        is_served = has_alerts or request.path.startswith("/v1/tasks")
        path = f"{request.path}?{urlencode(request.query)}" if is_served else "/v1/absent"
        headers = {"Authorization": f"Bearer {tenant.token}"}
        answer = Client().generic(request.method, path, request.body or b"", "application/json", headers=headers)
        return Response(answer.status_code, {name.lower(): value for name, value in answer.items()}, answer.content)

    return OrbitClient.from_credentials(Credentials(url=INTERNAL, token=tenant.token), transport=mock.Mock(send=send))


@pytest.fixture
def orbit(tenant: Tenant, settings, monkeypatch):
    """A client of a namespace with one incident."""
    settings.ADMINS = ADMINS
    monkeypatch.setattr(admin_mail, "WAIT_SECONDS", SECONDS)
    f.lose(f.running(tenant))
    with alerting(), client_of(tenant) as client:
        yield client


@pytest.mark.parametrize(
    ("node", "server", "site"),
    [
        (None, {}, INTERNAL),
        ({"ALLOWED_HOSTS": ["node-1"]}, {}, INTERNAL),
        ({"URL": "https://tasks.example.com"}, {}, "https://tasks.example.com"),
        (PROXIED, {}, "https://orbit.example.com"),
        (PROXIED, {"ORBIT_SITE_URL": "https://ops.example.com"}, "https://ops.example.com"),
        (None, {"ORBIT_SITE_URL": "https://example.com/orbit/admin/"}, "https://example.com/orbit"),
    ],
)
def test_the_link_has_the_address_that_a_browser_uses(orbit: OrbitClient, node, server, site: str):
    with alerting(**server):
        AdminMail(orbit, {"NODE": node and {**node, "SECRET_KEY": SECRET_KEY}}).send_next()
    (message,) = mail.outbox
    assert f"\n{site}/admin/tasks_app/task/unknown/?incident=" in message.body


def test_a_failed_mail_is_sent_once_by_the_next_workers(orbit: OrbitClient, caplog):
    with mock.patch.object(locmem.EmailBackend, "send_messages", side_effect=ConnectionRefusedError):
        AdminMail(orbit, {}).send_next()
    assert "will be retried: ConnectionRefusedError" in caplog.text
    for _ in range(2):
        AlertChannel.objects.update(next_at=0)
        AdminMail(orbit, {}).send_next()
        assert [message.to for message in mail.outbox] == [["ana@example.com"]]


def test_a_slow_mail_does_not_block_the_worker_and_is_confirmed_later(orbit: OrbitClient, monkeypatch):
    answers, worker, unconfirmed = threading.Event(), AdminMail(orbit, {}), AlertChannel.objects.exclude(claim_id=None)
    monkeypatch.setattr(admin_mail, "WAIT_SECONDS", 0)
    monkeypatch.setattr(locmem.EmailBackend, "send_messages", lambda *unused: answers.wait(SECONDS))
    worker.send_next()
    assert unconfirmed.exists()
    answers.set()
    eventually(lambda: worker.send_next() or not unconfirmed.exists())


def test_a_worker_without_admins_leaves_the_alert_to_others(orbit: OrbitClient):
    with override_settings(ADMINS=[]):
        AdminMail(orbit, {}).send_next()
    AdminMail(orbit, {}).send_next()
    assert len(mail.outbox) == 1


def test_a_server_without_alerts_gives_one_warning(orbit: OrbitClient, tenant: Tenant, caplog):
    with client_of(tenant, has_alerts=False) as client:
        worker = UnknownTasks(client, AdminMail(client, {}))
        worker.check()
        worker.check()
    assert caplog.text.count("until you upgrade") == caplog.text.count("h is UNKNOWN") == 1


def test_the_worker_asks_for_a_decision_only_when_orbit_has_given_up(tenant: Tenant, caplog):
    lose_with_reconcile(tenant)
    with client_of(tenant) as client:
        worker = UnknownTasks(client)
        worker.check()
        assert "h is UNKNOWN" not in caplog.text
        Inquiry.objects.update(due_at=None)
        worker.check()
    assert "h is UNKNOWN" in caplog.text


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_killed_worker_gives_a_warning_and_a_mail_after_the_restart(database: None, tmp_path: Path):
    with migrated_database("admin_mail") as url, MailServer() as server, ExitStack() as stack:
        project = Project(tmp_path, url, stack)
        mail_settings = f"ADMINS = {ADMINS}\nEMAIL_HOST = '127.0.0.1'\nEMAIL_PORT = {server.port}\n"
        (tmp_path / "settings.py").write_text(SETTINGS + mail_settings)
        (tmp_path / "jobs/tasks.py").write_text(TASKS.replace("(retry=5)", ""))
        project.manage("migrate")
        project.web()("held.enqueue('CANARY').id")
        first = project.start("first")
        project.runner_of("CANARY")
        first.process.send_signal(signal.SIGSTOP)  # Neither process may react to the death of the other.
        for pid in (*first.nodes(), first.process.pid):
            os.kill(pid, signal.SIGKILL)
        end_current_leases(url)
        second = project.start("second")
        site = second.wait_until_ready()
        (message,) = eventually(lambda: server.got, SECONDS, describe=second.output)
        eventually(lambda: "jobs.tasks.held (1)" in second.output(), SECONDS, describe=second.output)
        assert message["Subject"].strip() == "[Django] Orbit: 1 task has an unknown outcome in django / production"
        assert "CANARY" not in message.get_content() and link_in(message).startswith(site)
        login = httpx2.get(link_in(message), trust_env=False, timeout=SECONDS).headers["Location"]
        assert site + httpx2.URL(login).params["next"] == link_in(message)
        second.process.terminate()
        assert second.process.wait(SECONDS) == 0
