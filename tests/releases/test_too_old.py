"""An instance or server of an earlier release delays what it does not know, and loses none of it."""

import itertools
from contextlib import ExitStack
from pathlib import Path

import pytest
from django.utils import timezone

from orbit_sdk import BatchItem, OrbitClient, SubmitTask
from orbit_sdk.contrib.django.models import OutboxCommand, OutboxEntry
from orbit_sdk.contrib.django.outbox import entries as outbox
from orbit_sdk.contrib.django.outbox.controls import OutboxControl
from orbit_sdk.contrib.django.outbox.relay.relay import Relay
from orbit_sdk.encoding.wire import post
from tests.releases.archive import ROOT
from tests.releases.deployment import checkout_of, deployed, project_with_server
from tests.support.databases import private_database
from tests.support.sdk.relays import outcomes
from tests.support.server import ServerProcess, manage

pytestmark = [pytest.mark.processes, pytest.mark.slow]
RELEASE_1_8, RELEASE_1_9 = "fd9df51", "5531dae"
ORBIT = ("-m", "django", "orbit", "--concurrency", "2")


@pytest.mark.postgresql_only("the README's setup keeps Orbit's tables in a schema of the project's database")
@pytest.mark.beyond_ci
def test_calls_and_failures_that_an_old_instance_mishandles_are_made_up_for(tmp_path: Path) -> None:
    with private_database("events") as url, ExitStack() as new_instance:
        old = project_with_server("events", checkout_of(RELEASE_1_8), url, tmp_path)
        new = project_with_server("events", ROOT, url, tmp_path)
        old.run("-m", "django", "migrate")
        with old.running(*ORBIT):
            old.run("-m", "events.phases", "before")
            new.run("-m", "django", "migrate")
            new_instance.enter_context(new.running(*ORBIT, "--queue", "default", "--no-relay"))
            new.run("-m", "events.phases", "during")

        old.checkout = ROOT
        with old.running(*ORBIT):
            new.run("-m", "events.phases", "after")


@pytest.mark.database
@pytest.mark.sqlite_only("only the server's answers matter, and SQLite migrates fastest")
@pytest.mark.beyond_ci
def test_entries_and_cancels_wait_for_the_upgrade_of_the_server(transactional_db: None, tmp_path: Path) -> None:
    with (
        deployed(RELEASE_1_8, tmp_path) as deployment,
        OrbitClient.from_credentials_file(deployment.credentials, url=deployment.node.url) as orbit,
    ):
        relay = Relay(orbit)
        outbox.add("tagged", SubmitTask("work", "h", None, tags=["t"]))
        outbox.add("plain", SubmitTask("work", "h", None))
        relay.run_once()
        OutboxControl(outbox.reference_of("plain"), lambda: orbit).cancel_tree(None)
        relay.run_once()
        assert outcomes() == {"tagged": ("PENDING", "TOO_OLD"), "plain": ("SENT", "")}
        assert OutboxCommand.objects.values_list("state", "error_code").get() == ("PENDING", "TOO_OLD")

        deployment.upgrade()
        for model in (OutboxEntry, OutboxCommand):
            model.objects.update(next_attempt_at=timezone.now())
        relay.run_once()

        assert sorted(task.state for task in orbit.list_tasks()) == ["CANCELED", "READY"]


@pytest.mark.each_engine
def test_old_and_new_servers_continue_each_others_bulk_cancel(tmp_path: Path) -> None:
    with deployed(RELEASE_1_9, tmp_path) as deployment, ExitStack() as stack:
        manage(deployment.database_url, "migrate")
        new_server = stack.enter_context(ServerProcess(deployment.database_url))
        new, old = (
            stack.enter_context(OrbitClient.from_credentials_file(deployment.credentials, url=server.url))
            for server in (new_server, deployment.node)
        )
        for first in range(0, 1120, 32):  # The first pass leaves out all but the last task of each sequence.
            task = SubmitTask("work", "h", None, sequence_key=str(first))
            new.submit_tasks([BatchItem(str(first + number), task) for number in range(32)])

        request, canceled = {"all": True}, 0
        for client in itertools.islice(itertools.cycle([new, old]), 100):
            page = client.call(post("/v1/tasks:cancel", request, _read_page))
            canceled += page["canceled"]
            if page["cursor"] is None:
                break
            request = {"all": True, "cursor": page["cursor"]}

        assert canceled == 1120
        assert {task.state for task in new.list_tasks()} == {"CANCELED"}


def _read_page(answer) -> dict:
    return {"canceled": answer.member("canceled", int), "cursor": answer.member("next_cursor", str | None)}
