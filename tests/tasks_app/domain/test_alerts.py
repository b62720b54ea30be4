"""Alerts by log, mail, chat and through workers. Each `Alerts()` stands for another node, or a restarted one."""

import itertools
import ssl
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest
from django.db import connections

from tasks_app.contract.rulings import Report
from tasks_app.databases.transactions import Tx, run_transaction
from tasks_app.domain.alerts import channels, problems, sending
from tasks_app.domain.alerts.problems import Kind
from tasks_app.domain.alerts.sending import Alerts
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.core.reconciliation import Decision
from tasks_app.domain.core.records.rows import lock_own
from tasks_app.domain.queries import wait_reasons
from tasks_app.domain.upkeep import observation
from tasks_app.models import Inquiry, Observation
from tasks_app.rules.attempt_items import error_json
from tasks_app.states import EventType, TaskState
from tests.support.alerts import age_alerts, alerting, link_in, lose_with_reconcile, mailing
from tests.support.certificates import CertificateAuthority
from tests.support.mail_server import MailServer
from tests.support.receiver import Receiver
from tests.tasks_app import factories as f
from tests.tasks_app.api.callers import Caller
from tests.tasks_app.factories import Tenant

SITE = "https://orbit.example.com"
HOUR = 3600

pytestmark = pytest.mark.usefixtures("long_leases")


@pytest.fixture
def long_leases() -> Iterator[None]:
    with alerting(ORBIT_LEASE_MS="600000"):
        yield


@pytest.fixture
def mail(long_leases: None) -> Iterator[MailServer]:
    with mailing(SITE) as server:
        yield server


def subjects(mail: MailServer) -> list[str]:
    """Runs the job, and returns the subjects of the new mail without the tenant."""
    known = len(mail.got)
    Alerts().step()
    return [one["Subject"].strip().removeprefix("[Orbit] ").partition(" in ")[0] for one in mail.got[known:]]


def session(tenant: Tenant, number: int) -> Tenant:
    return replace(tenant, session_id=f"{number:032x}")


@pytest.mark.smoke
def test_leases_that_expire_over_several_sweeps_give_one_mail_and_one_warning(tenant: Tenant, mail: MailServer, caplog):
    f.submit_many(tenant, 50)
    offers = [*f.run_all(tenant, 25), *f.run_all(tenant, 25)]
    for start in range(0, 50, 20):
        assert subjects(mail) == []
        for offer in offers[start : start + 20]:
            f.expire_lease(offer)
        f.sweep()
    assert subjects(mail) == ["50 tasks have an unknown outcome"]
    age_alerts(24 * HOUR)
    f.reconcile(tenant, offers[-1], Decision.RETRY)
    assert subjects(mail) == []
    (warning,) = [one for one in caplog.records if one.getMessage() == "tasks have an unknown outcome"]
    assert (warning.levelname, warning.count) == ("WARNING", 50)
    assert (warning.handler, warning.worker, warning.link) == ("h (50)", "worker (50)", link_in(mail.got[0]))
    assert "Handler: h (50)\r\nWorker: worker (50)" in mail.got[0].get_content()


def test_a_worker_that_keeps_other_tasks_delays_the_alert_by_one_lease(tenant: Tenant, mail: MailServer):
    f.running(tenant)
    f.lose(f.running(tenant))
    assert subjects(mail) == []
    f.execute("UPDATE orbit_attempt SET finished_at = finished_at - %s", [600 * f.SECOND])
    assert subjects(mail) == ["1 task has an unknown outcome"]


def test_a_task_that_keeps_raising_unknown_gives_one_mail_an_hour_without_contents(tenant: Tenant, mail: MailServer):
    for number in range(4):
        offer = f.running(session(tenant, number), payload='"CANARY"')
        f.finish(offer, Report.UNKNOWN, error_code=f"CANARY{number}", error_message="CANARY")
        assert len(subjects(mail)) == (number == 0)
    age_alerts(HOUR)
    assert subjects(mail) == ["4 tasks have an unknown outcome"]
    assert not any("CANARY" in one.get_content() for one in mail.got)


@pytest.mark.parametrize("has_given_up", [True, False])
def test_a_task_with_reconcile_is_mailed_only_when_it_is_left_to_a_person(tenant, mail, has_given_up: bool, caplog):
    lose_with_reconcile(tenant)
    assert subjects(mail) == [] and "tasks have an unknown outcome" in caplog.text
    f.lose(f.running(tenant))
    f.execute("UPDATE orbit_attempt SET finished_at = finished_at - %s", [HOUR * f.SECOND])
    assert subjects(mail) == ["1 task has an unknown outcome"]
    age_alerts(HOUR)
    assert subjects(mail) == []
    Inquiry.objects.update(asked_at=f.now() - 400 * f.SECOND, due_at=None if has_given_up else f.now() - 301 * f.SECOND)
    assert subjects(mail) == ["2 tasks have an unknown outcome"]
    age_alerts(HOUR)
    assert subjects(mail) == []


def test_restored_tasks_are_one_incident_with_or_without_an_attempt(tenant: Tenant, mail: MailServer):
    def restore(tx: Tx) -> None:
        ledger = Ledger(tx)
        for task_id in task_ids:
            changes = {"error": error_json("RESTORED", "may have run", None), "error_code": "RESTORED"}
            ledger.move(
                lock_own(tx, tenant.principal, task_id), TaskState.UNKNOWN, event=EventType.UNKNOWN, changes=changes
            )
        ledger.flush()

    f.lose(retried := f.running(tenant, retry=f.SAFE))
    task_ids = [f.id_of(retried), f.submit(tenant, handler="other")]
    run_transaction(restore)
    assert subjects(mail) == ["2 tasks have an unknown outcome"]
    assert "restored from a backup" in mail.got[0].get_content()


def test_the_incidents_of_a_crash_loop_are_combined_after_a_burst(tenant: Tenant, mail: MailServer):
    for number in range(22):
        f.lose(f.running(session(tenant, number)))
        assert len(subjects(mail)) == (number < 10)
    age_alerts(900)
    assert subjects(mail) == ["12 tasks have an unknown outcome"]
    assert "lists 2 more" in mail.got[-1].get_content()
    assert link_in(mail.got[-1]) == f"{SITE}/admin/tasks_app/task/unknown/"


def test_each_destination_is_retried_until_it_has_the_alert(tenant: Tenant, mail: MailServer, caplog):
    f.lose(f.running(tenant))
    with Receiver() as chat, alerting(ORBIT_ALERT_WEBHOOK_URL=f"{chat.url}?token=CANARY"):
        chat.answers = [500]
        for is_down, mails, posts in [(True, 0, 1), (True, 0, 2), (False, 1, 2), (False, 1, 2)]:
            mail.is_down = is_down
            Alerts().step()
            assert (len(mail.got), len(chat.got)) == (mails, posts)
            age_alerts(channels.CLAIM_SECONDS)
    reasons = [one.reason for one in caplog.records if one.getMessage().startswith("alert could not be sent")]
    assert reasons == ["500", "SMTPConnectError 421", "SMTPConnectError 421"]


def test_of_two_nodes_that_find_an_incident_at_once_one_claims_it(tenant: Tenant):
    f.lose(f.running(tenant))
    both_have_read = threading.Barrier(2)

    def find():
        both_have_read.wait(60)
        return problems.all_incidents(tenant.namespace_id)

    def claims(_node: int) -> bool:
        try:
            return channels.claim(channels.Channel(tenant.namespace_id, Kind.INCIDENTS, "mail"), find) is not None
        finally:
            connections.close_all()

    with ThreadPoolExecutor(2) as nodes:
        assert sorted(nodes.map(claims, range(2))) == [False, True]


def test_a_slow_search_is_followed_by_a_pause(tenant: Tenant):
    channel, find = channels.Channel(tenant.namespace_id, Kind.DEAD_LETTERS, "mail"), mock.Mock(return_value=[])
    clock = mock.Mock(monotonic=itertools.count(step=60).__next__)
    with mock.patch.multiple(channels, SLOW_SEARCH_SECONDS=1, time=clock):
        for seconds, searches in [(0, 1), (60, 1), (HOUR, 2)]:
            age_alerts(seconds)
            channels.claim(channel, find)
            assert find.call_count == searches


def test_names_stay_text_in_chat_and_mail(database: None, mail: MailServer):
    tenant, name = f.make_tenant(application="商店"), "<!channel> ``` @here & 付款"
    f.submit(tenant, handler=name)
    f.lose(f.run_one(tenant, handlers=[name]))
    with Receiver() as chat, alerting(ORBIT_ALERT_WEBHOOK_URL=chat.url):
        Alerts().step()
    (body,), (message,) = chat.bodies, mail.got
    _, block, link = body["text"].split("```")
    assert "&lt;!channel&gt;" in block and "&amp; 付款" in block and "@here" not in block
    assert link.strip() == link_in(message)
    assert name in message.get_content() and "商店" in message["Subject"]


def test_dead_letters_are_reported_again_only_if_there_are_new_ones(tenant: Tenant, mail: MailServer):
    f.in_state(tenant, TaskState.FAILED)
    assert subjects(mail) == ["1 dead letter"]
    f.in_state(tenant, TaskState.FAILED)
    assert subjects(mail) == []
    age_alerts(HOUR)
    assert subjects(mail) == ["2 dead letters"]
    age_alerts(HOUR)
    assert subjects(mail) == []


def test_each_stall_of_a_queue_is_reported_once_unless_it_is_paused(tenant: Tenant, mail: MailServer):
    def an_hour_later() -> list[str]:
        age_alerts(HOUR)
        Observation.objects.update(due_at=0)
        observation.observe_if_due()
        return subjects(mail)

    f.pause(tenant, paused := tenant.queue())
    f.due(f.submit(tenant, queue_id=paused), seconds_ago=HOUR)
    for _ in range(2):
        f.due(f.submit(tenant), seconds_ago=HOUR)
        assert an_hour_later() == ["1 queue is stalled"]
        assert an_hour_later() == []
        f.finish(f.run_one(tenant))
        assert an_hour_later() == []


def test_a_stall_names_its_reason_and_handler_and_a_new_reason_is_reported_at_once(tenant: Tenant, monkeypatch):
    sent, workers = [], []
    monkeypatch.setattr(sending, "configured_destinations", lambda: {"chat": sent.append})
    monkeypatch.setattr(wait_reasons, "_workers_of", lambda *namespace_ids: workers)

    def alerts() -> list[list[str]]:
        sent.clear()
        Observation.objects.update(due_at=0)
        observation.observe_if_due()
        Alerts().step()
        return [summary.text.splitlines()[1:3] for summary in sent]

    def connect(*handlers: str) -> None:
        pairs = frozenset((handler, "1") for handler in handlers)
        workers[:] = [wait_reasons.Worker("session", frozenset([tenant.queue_id]), pairs, True, capacity=1)]

    no_handler = "Reason: no connected worker can run these tasks"
    f.due(f.submit(tenant, handler="old", handler_version="1"), seconds_ago=HOUR)
    mail = f.submit(tenant, handler="mail", handler_version="1")
    connect("mail")
    assert alerts() == [[no_handler, "Handler: old (version 1)"]]
    assert alerts() == []
    f.due(mail, seconds_ago=HOUR)
    assert alerts() == [["Reason: the workers do not keep up", "Handler: mail (version 1)"]]
    connect("another")
    assert alerts() == [[no_handler, "Handler: mail (version 1), old (version 1)"]]
    workers.clear()
    assert alerts() == [["Reason: no worker is connected to the queue", "Handler: mail (version 1), old (version 1)"]]
    assert alerts() == []


@pytest.mark.parametrize(
    ("scheme", "certified", "is_sent"),
    [
        ("smtp", "127.0.0.1", True),
        ("smtps", "127.0.0.1", True),
        ("smtp", "other.example", False),
        ("smtps", "other.example", False),
        ("smtp", None, False),
    ],
)
def test_the_password_is_sent_only_over_verified_tls(tenant, tmp_path: Path, monkeypatch, scheme, certified, is_sent):
    authority, tls = CertificateAuthority(tmp_path), None
    trusting = ssl.create_default_context(cafile=authority.certificate)
    trusting.verify_flags &= ~ssl.VERIFY_X509_STRICT  # Python 3.13 asks for extensions that the test authority omits.
    monkeypatch.setattr(ssl, "create_default_context", lambda: trusting)
    if certified:
        issued, tls = authority.issue(certified), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(issued.certificate, issued.key)
    f.lose(f.running(tenant))
    with MailServer(tls, is_implicit=scheme == "smtps") as server:
        url = f"{scheme}://me%40example.com:a%2Fb@127.0.0.1:{server.port}"
        with alerting(ORBIT_SMTP_URL=url, ORBIT_ALERT_EMAILS="a@example.com", ORBIT_ALERT_SENDER="o@example.com"):
            Alerts().step()
    assert server.logins == [["me@example.com", "a/b"]] * is_sent
    assert [(one["From"], one["To"]) for one in server.got] == [("o@example.com", "a@example.com")] * is_sent


def test_workers_get_an_alert_until_one_with_the_same_scope_confirms_it(tenant: Tenant):
    def claimed(caller: Caller) -> list[dict[str, str]]:
        return caller.post("/v1/alerts:claim").expect(200).data["items"]

    f.lose(f.running(tenant))
    first, second = Caller.of(tenant), Caller.of(tenant)
    (alert,) = claimed(first)
    assert claimed(second) == []
    for outsider in (Caller.of(f.make_tenant()), Caller.of(tenant, queue_ids=[tenant.queue()])):
        assert claimed(outsider) == []
        outsider.post(f"/v1/alerts/{alert['alert_id']}:confirm").expect(200)
    age_alerts(channels.CLAIM_SECONDS)
    (again,) = claimed(second)
    assert again["text"] == alert["text"]
    second.post(f"/v1/alerts/{again['alert_id']}:confirm").expect(200)
    age_alerts(HOUR)
    assert claimed(first) == []


def test_an_alert_that_is_refused_delays_no_other_tenant(tenant: Tenant):
    for owner in (tenant, f.make_tenant()):
        f.lose(f.running(owner))
    with Receiver() as chat, alerting(ORBIT_ALERT_WEBHOOK_URL=chat.url):
        chat.answers = [400]

        Alerts().step()

        assert len(chat.got) == 2


def test_problems_take_turns_while_their_alerts_are_refused(tenant: Tenant):
    for number in range(3):
        f.lose(f.running(session(tenant, number)))
    channel, claimed = channels.Channel(tenant.namespace_id, Kind.INCIDENTS, "chat"), set()

    for _ in range(3):
        claim = channels.claim(channel, lambda: problems.all_incidents(tenant.namespace_id))
        claimed.update(problem.key for problem in claim.problems)
        age_alerts(channels.CLAIM_SECONDS)

    assert len(claimed) == 3
