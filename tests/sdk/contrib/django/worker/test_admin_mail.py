"""The mail that a Django project's ADMINS get about unknown outcomes, dead letters and refusals."""

import logging
import os
import re
import signal
import threading
from contextlib import ExitStack
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from unittest import mock
from urllib.parse import urlencode

import httpx2
import pytest
from django.core import mail
from django.core.mail.backends import locmem
from django.db import transaction
from django.test import Client, override_settings
from django.utils import timezone
from django.utils.log import AdminEmailHandler

from orbit_sdk import OrbitClient, SubmitTask
from orbit_sdk.client.answers import any_object
from orbit_sdk.contrib.django import outbox
from orbit_sdk.contrib.django.models import OutboxCommand, OutboxEntry
from orbit_sdk.contrib.django.relay import Relay
from orbit_sdk.contrib.django.worker import admin_mail
from orbit_sdk.contrib.django.worker.admin_mail import AdminMail, UnknownTasks
from orbit_sdk.credentials import Credentials
from orbit_sdk.encoding.wire import Request, Response, post
from orbit_sdk.errors import InvalidArgument
from orbit_sdk.testing import orbit_in_memory
from tasks_app.models import AlertChannel, Inquiry
from tasks_app.states import TaskState
from tests.support.alerts import age_alerts, alerting, link_in, lose_with_reconcile
from tests.support.databases import private_database
from tests.support.deadlines import end_current_leases
from tests.support.fixtures import copy_schema, migrated_database
from tests.support.mail_server import MailServer
from tests.support.programs import program_source
from tests.support.sdk.backend import BACKEND, fresh_tasks, settings_of
from tests.support.sdk.mounted_project import PASSWORD, mount_site
from tests.support.sdk.node_project import (
    SECONDS,
    SECRET_KEY,
    SETTINGS,
    TASKS,
    Project,
    create_orbit_database,
    project_on,
)
from tests.support.waiting import eventually
from tests.tasks_app import factories as f
from tests.tasks_app.api.callers import Caller
from tests.tasks_app.factories import Tenant

IMMEDIATE = "django.tasks.backends.immediate.ImmediateBackend"
INTERNAL = "http://127.0.0.1:8470"
PROXIED = {"ALLOWED_HOSTS": [".example.com", "orbit.example.com"], "SETTINGS": {"ORBIT_TRUSTED_PROXIES": "127.0.0.1"}}
ADMINS = ["ana@example.com"]


def client_of(tenant: Tenant) -> OrbitClient:
    """A client that calls the API in this process."""

    def send(request: Request, *, timeout: float) -> Response:
        path = f"{request.path}?{urlencode(request.query)}"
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


@pytest.mark.smoke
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


def test_the_worker_asks_for_a_decision_only_when_orbit_has_given_up(tenant: Tenant, caplog):
    lose_with_reconcile(tenant)
    with client_of(tenant) as client:
        worker = UnknownTasks(client)
        worker.check()
        assert "h is UNKNOWN" not in caplog.text
        Inquiry.objects.update(due_at=None)
        worker.check()
    assert "h is UNKNOWN" in caplog.text


def failure_mail(client: OrbitClient) -> list[str]:
    """The first lines of what a new worker sends."""
    mail.outbox.clear()
    AdminMail(client, {}).send_failures()
    return [message.body.partition(" in ")[0] for message in mail.outbox]


@pytest.mark.each_engine
def test_dead_letters_are_mailed_once_to_the_workers_that_see_their_queue(orbit: OrbitClient, tenant: Tenant):
    for state in (TaskState.CANCELED, TaskState.EXPIRED):
        f.in_state(tenant, state)
    assert failure_mail(orbit) == []
    f.lose(lost := f.running(tenant, retry=f.RetryPolicy.safe(max_attempts=1)))
    assert (f.state(lost), f.row(lost).error_code) == (TaskState.FAILED, "WORKER_LOST")
    outsider = Caller.of(tenant, queue_ids=[tenant.queue()])
    assert outsider.post("/v1/alerts:claim", {"kind": "DEAD_LETTERS"}).expect(200).data["items"] == []
    with override_settings(DEBUG=True):
        assert failure_mail(orbit) == []
    assert failure_mail(orbit) == ["1 dead letter"]
    f.in_state(tenant, TaskState.FAILED)
    assert failure_mail(orbit) == []
    age_alerts(3600)
    assert failure_mail(orbit) == ["2 dead letters"]


@pytest.mark.each_engine
def test_refused_entries_and_commands_are_mailed_like_dead_letters(orbit: OrbitClient, request):
    for model in (OutboxEntry, OutboxCommand):
        request.addfinalizer(model.objects.all().delete)
    for key in ("refused", "canceled", "foreign"):
        with transaction.atomic():
            outbox.submit(key, SubmitTask(queue="0" * 32, handler="shop.charge", payload="CANARY"))
    Relay(orbit).run_once()
    OutboxEntry.objects.filter(key="canceled").update(error_code="CANCELED")
    OutboxEntry.objects.filter(key="foreign").update(destination="reports")
    assert failure_mail(orbit) == ["Calls from the outbox were refused"]
    assert "Tasks: 1\nLatest: shop.charge" in mail.outbox[0].body and "CANARY" not in mail.outbox[0].body
    assert "/admin/orbit_outbox/outboxentry/?state__exact=REFUSED" in mail.outbox[0].body
    age_alerts(3600)
    assert failure_mail(orbit) == []

    due = timezone.now() - timedelta(days=1)
    OutboxCommand.objects.create(
        reference="a" * 32, action="CANCEL", payload="null", next_attempt_at=due, created_at=due
    )
    Relay(orbit).run_once()
    assert failure_mail(orbit) == ["Calls from the outbox were refused"]
    assert "a" * 32 in mail.outbox[0].body


@pytest.mark.parametrize(
    ("body", "field"),
    [
        ({"kind": "OTHER"}, "kind"),
        ({"kind": "REFUSALS"}, "latest_at"),
        ({"latest_at": "2026-01-01T00:00:00Z"}, "latest_at"),
    ],
)
def test_an_invalid_claim_is_refused(tenant: Tenant, body, field: str):
    with client_of(tenant) as client, pytest.raises(InvalidArgument, match=field):
        client.call(post("/v1/alerts:claim", body, any_object))


@pytest.mark.parametrize(
    ("backend", "configured", "count"),
    [(BACKEND, None, 0), (BACKEND, "", 1), (BACKEND, "django", 1), (BACKEND, "django.tasks", 3), (IMMEDIATE, None, 1)],
)
def test_the_projects_logging_decides_which_failed_attempts_django_mails(
    db, settings, monkeypatch, caplog, request, backend: str, configured: str | None, count: int
):
    def mail_handler() -> AdminEmailHandler:
        handler = AdminEmailHandler()
        handler.name, handler.level = "mail_admins", logging.ERROR
        return handler

    parent = logging.getLogger("django")
    monkeypatch.setattr(logging.getLogger("django.tasks"), "parent", parent)
    monkeypatch.setattr(parent, "propagate", True)
    monkeypatch.setattr(parent, "handlers", [] if configured else [mail_handler()])  # Django's default
    # Overriding the real settings would make Django 6.1 configure the logging of this process again.
    declared = SimpleNamespace(LOGGING_CONFIG="logging.config.dictConfig", LOGGING={})
    monkeypatch.setattr("orbit_sdk.contrib.django.worker.error_mail.settings", declared)
    if configured is not None:
        declared.LOGGING = {"loggers": {configured: {"handlers": ["mail_admins"]}}}
        logging.getLogger(configured).addHandler(own := mail_handler())
        request.addfinalizer(lambda: logging.getLogger(configured).removeHandler(own))
    with orbit_in_memory() as orbit:
        settings.ADMINS, settings.TASKS = ADMINS, settings_of(backend)
        if backend == BACKEND:
            fresh_tasks().fail.using(retry=3).enqueue()
            for _ in range(3):
                orbit.run_pending()
                orbit.advance(3600)
        else:
            fresh_tasks().fail.enqueue()
    assert caplog.text.count("state=FAILED") == (3 if backend == BACKEND else 1)
    assert ["Traceback" in message.body for message in mail.outbox] == [True] * count


FAILING_TASKS = program_source(__file__, "admin_mail_failing_tasks")


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_all_failures_give_one_mail_whose_link_opens_with_the_projects_login(database: None, tmp_path: Path):
    shop, states = "https://shop.example.com", "SELECT state FROM orbit_task ORDER BY 1"
    with private_database("failure_mail") as url, MailServer() as server, ExitStack() as stack:
        project = project_on(url, tmp_path, stack)
        create_orbit_database(url)
        copy_schema(project.database_url)
        mount_site(project)
        with (tmp_path / "settings.py").open("a") as file:
            file.write(f"ADMINS = {ADMINS}\nEMAIL_HOST = '127.0.0.1'\nEMAIL_PORT = {server.port}\n")
            file.write(f"CSRF_TRUSTED_ORIGINS = [{shop!r}]\n")
        (tmp_path / "jobs/tasks.py").write_text(FAILING_TASKS)
        web, service = project.web(), project.start("service")
        stack.callback(service.process.wait)
        stack.callback(service.process.terminate)
        for call in ("unsure.enqueue", "broken.enqueue", "apart.enqueue", "of_app.delay"):
            web(f"bool(sys.modules['jobs.tasks'].{call}())")
        service.wait_until_ready()
        eventually(lambda: project.rows(states).count(("FAILED",)) == 3, SECONDS, describe=service.output)
        assert not any("ERROR" in one["Subject"] for one in server.got)
        (tmp_path / "failed").touch()

        eventually(lambda: len(server.got) == 2, SECONDS, describe=service.output)
        assert all(
            f"{name} (1)" in "".join(one.get_content() for one in server.got)
            for name in ("broken", "apart", "of_app", "unsure")
        )
        assert f"admin site: {shop}/orbit/ in your project" in service.output()
        logged = eventually(
            lambda: len(found := re.findall(rf"(?<!admin site: ){shop}[\w/?=]+", service.output())) >= 2 and found,
            SECONDS,
            describe=service.output,
        )
        web("grant('ana@example.com', ['operate_orbit'])")
        with httpx2.Client(
            base_url=f"http://127.0.0.1:{web('server.server_port')}", trust_env=False, timeout=SECONDS
        ) as proxy:

            def submit(page: str, **form: str) -> httpx2.Response:
                token = re.findall(r'csrfmiddlewaretoken" value="(\w+)', proxy.get(page).text)[0]
                return proxy.post(page, data={"csrfmiddlewaretoken": token, **form}, headers={"Origin": shop})

            assert submit("/admin/login/", username="ana@example.com", password=PASSWORD).status_code == 302
            for link in (*map(link_in, server.got), *logged):
                assert link.startswith(f"{shop}/orbit/admin/")
                assert "jobs.tasks." in proxy.get(link.removeprefix(shop)).text
            assert "jobs.tasks.broken" in submit("/orbit/admin/tasks_app/task/export/", format="csv").text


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
