"""Separate servers on a copy of their database."""

import json
import re
from contextlib import closing
from dataclasses import replace
from ipaddress import ip_network

import pytest

from orbit_sdk import OrbitClient, SubmitTask
from tasks_app.databases import transactions
from tasks_app.domain.upkeep import copies
from tasks_app.domain.upkeep.copies import CopyGuard
from tasks_app.models import DatabaseIdentity
from tasks_app.runtime.readiness import DatabaseHeld
from tests.support.databases import Copy, connect, private_database
from tests.support.domain import webhooks
from tests.support.fixtures import make_site
from tests.support.receiver import Receiver
from tests.support.server import ServerProcess, manage
from tests.support.waiting import eventually
from tests.tasks_app.factories import make_tenant, run_one, submit

pytestmark = pytest.mark.database
SECONDS = 120


def firings(url: str) -> int:
    with closing(connect(url)) as connection:
        cursor = connection.cursor()
        cursor.execute("SELECT COUNT(*) FROM orbit_plan_firing")
        return cursor.fetchone()[0]


@pytest.mark.slow
@pytest.mark.main_job
def test_a_server_waits_on_a_copy_until_it_is_confirmed():
    with make_site() as site, private_database("copy") as url:
        with ServerProcess(site.database_url) as original, OrbitClient(original.url, site.aged.token) as client:
            task = SubmitTask(client.create_queue("ticks").queue_id, "tick", {})
            client.create_plan("tick", client.plan_definition(task, interval_ms=1000))
            eventually(lambda: firings(site.database_url), SECONDS)
        with ServerProcess(site.database_url, ORBIT_SECRET_KEY="a-rotated-key-" * 3) as rotated:
            assert "is a copy" not in rotated.log.read_text()
        Copy.of(site.database_url).fill(url)
        copied = firings(url)
        with ServerProcess(url, arguments=("--roles", "api,admin")) as for_operators:
            assert for_operators.readiness() == 200

        node = ServerProcess(url).start(wait=False)
        try:
            assert eventually(node.readiness, SECONDS) == 503
            eventually(
                lambda: any(one.get("loop") == "plans" for one in node.log_events()), SECONDS, describe=node.log_tail
            )
            assert manage(url, "orbit_confirm_copy", "0" * 32, check=False).returncode == 2
            assert firings(url) == copied

            manage(url, *re.findall(r"`(orbit_confirm_copy \w+)`", node.log.read_text())[0].split())
            eventually(lambda: firings(url) > copied and node.readiness() == 200, SECONDS, describe=node.log_tail)
        finally:
            node.stop()


@pytest.fixture
def guard(transactional_db, monkeypatch) -> CopyGuard:
    guard = CopyGuard()
    monkeypatch.setattr(copies, "CHECK_SECONDS", 0)
    monkeypatch.setattr(transactions, "preconditions", [guard.require_original])
    guard.require_original()
    return guard


def test_a_copy_loaded_under_a_running_server_yields_no_claim_and_no_webhook(guard, settings):
    settings.ORBIT = replace(settings.ORBIT, webhook_networks=(ip_network("127.0.0.0/8"),))
    tenant = make_tenant()
    with Receiver() as receiver:
        webhooks.make(tenant, receiver.url)
        webhooks.end(tenant)
        submit(tenant)
        identity = DatabaseIdentity.objects.get()
        elsewhere = json.loads(identity.fingerprint) | {"places": ["production"]}
        DatabaseIdentity.objects.update(fingerprint=json.dumps(elsewhere))

        for work in (lambda: run_one(tenant), webhooks.deliver_due):
            with pytest.raises(DatabaseHeld, match="is a copy"):
                work()
        assert not receiver.got

        DatabaseIdentity.objects.update(fingerprint=identity.fingerprint)
        webhooks.deliver_due()
        assert len(receiver.got) == 1


def test_a_running_server_does_not_adopt_a_half_loaded_database(guard):
    DatabaseIdentity.objects.all().delete()

    with pytest.raises(DatabaseHeld, match="being replaced"):
        guard.require_original()

    assert not DatabaseIdentity.objects.exists()
