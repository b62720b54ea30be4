"""A node that sends the outbox of a Django project by itself (`ORBIT_OUTBOXES`)."""

import sqlite3
from contextlib import closing
from datetime import timedelta
from decimal import Decimal
from pathlib import Path

import pytest
from django.core.management import call_command
from django.db import DatabaseError, transaction
from django.test import override_settings
from django.utils import timezone

from orbit_project.config.configuration import ConfigurationError, load
from orbit_project.config.database_urls import parse_database_url
from orbit_project.config.setting_values import OutboxConfig
from orbit_project.serving.outboxes import Outbox
from orbit_sdk import SubmitTask
from orbit_sdk.contract.outbox.pruning import KEPT
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.outbox import entries as outbox
from tasks_app.models import Namespace, Task
from tests.support.sdk.relays import collected_database
from tests.support.sdk.relays import node as node
from tests.tasks_app.factories import make_tenant

pytestmark = pytest.mark.each_engine

PLACE = "mysql://shop:hunter2@db/shop"


@pytest.mark.smoke
@pytest.mark.database
@pytest.mark.usefixtures("transactional_db")
def test_what_a_project_committed_becomes_one_task_and_what_cannot_be_is_refused() -> None:
    namespace = Namespace.objects.select_related("application").get(namespace_id=make_tenant().namespace_id)
    place = OutboxConfig(f"{namespace.application.name}/{namespace.name}", collected_database())
    with transaction.atomic():
        outbox.submit("good", SubmitTask("made with its first task", "h", {"n": Decimal("1.10")}))
        outbox.add("bad", SubmitTask("made with its first task", "h", None, priority=99))

    node = Outbox(place)
    assert node.send()
    OutboxEntry.objects.filter(key="good").update(state="PENDING", task_id="")
    assert node.send()
    assert not node.send()

    task = Task.objects.get(namespace=namespace)
    good, bad = OutboxEntry.objects.order_by("id")
    assert (good.state, good.task_id, task.payload) == ("SENT", task.task_id, '{"n":1.10}')
    assert (bad.state, bad.error_code) == ("REFUSED", "INVALID_ARGUMENT")
    assert "priority" in bad.error_message


def test_the_setting_names_a_namespace_and_a_database() -> None:
    environ = {"ORBIT_DEBUG": "1", "ORBIT_OUTBOXES": f"shop/live={PLACE}"}
    (place,) = load(environ).outboxes

    assert (place.namespace, place.database.password) == ("shop/live", "hunter2")
    assert "hunter2" not in str(load(environ).describe())
    with pytest.raises(ConfigurationError) as refused:
        load({**environ, "ORBIT_OUTBOXES": PLACE})
    assert "hunter2" not in str(refused.value)


def write(key: str, *, priority: int | None = None, queue: str = "work") -> None:
    outbox.add(key, SubmitTask(queue, "h", None, priority=priority))


def keys(state: str) -> set[str]:
    return set(OutboxEntry.objects.filter(state=state).values_list("key", flat=True))


@pytest.mark.database
def test_urgent_entries_go_first_and_old_ones_do_not_starve(node: Outbox, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node._rounds, "_batch", 1)
    write("old")
    write("second")
    for number in range(5):
        write(f"urgent{number}", priority=9)

    for _ in range(4):
        node.send()

    assert keys("SENT") == {"urgent0", "urgent1", "urgent2", "old"}


@pytest.mark.database
def test_entries_of_another_alias_stay_and_an_unknown_queue_id_is_refused(node: Outbox) -> None:
    write("other")
    OutboxEntry.objects.update(destination="other")
    write("unknown-queue", queue="0" * 32)

    node.send()

    assert (keys("PENDING"), keys("REFUSED")) == ({"other"}, {"unknown-queue"})


@pytest.mark.database
def test_sent_entries_are_deleted_when_the_sdk_would(node: Outbox, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tasks_app.contract.outbox.pruning.PRUNE_ENTRIES", 1)
    for key, state, hours in (("a", "SENT", 1), ("b", "SENT", 1), ("recent", "SENT", -1), ("refused", "REFUSED", 1)):
        write(key)
        moment = timezone.now() - KEPT - timedelta(hours=hours)
        task_id = "1" * 32 if state == "SENT" else ""
        OutboxEntry.objects.filter(key=key).update(
            state=state, task_id=task_id, next_attempt_at=moment, updated_at=moment
        )

    while node.send():
        pass

    assert (keys("SENT"), keys("REFUSED")) == ({"recent"}, {"refused"})


@pytest.mark.database
def test_the_entries_of_a_project_wait_for_its_migration(node: Outbox) -> None:
    write("k")
    call_command("migrate", "orbit_outbox", "0017", verbosity=0)
    try:
        with pytest.raises(DatabaseError, match="canceled_at"):
            node.send()
    finally:
        call_command("migrate", "orbit_outbox", verbosity=0)

    node.send()

    assert keys("SENT") == {"k"}


@pytest.mark.database
@pytest.mark.parametrize("directories", [["working"], ["package"], ["package", "working"]], ids=" and ".join)
def test_a_relative_sqlite_path_starts_at_the_working_directory_unless_the_package_has_the_file(
    transactional_db: None, tmp_path: Path, directories: list[str]
) -> None:
    for name in directories:
        (tmp_path / name).mkdir()
        with closing(sqlite3.connect(tmp_path / name / "shop.sqlite3")) as database:
            database.execute(f"CREATE VIEW location AS SELECT '{name}'")

    with override_settings(BASE_DIR=tmp_path / "package", DATA_DIR=tmp_path / "working"):
        node = Outbox(OutboxConfig("shop/live", parse_database_url("sqlite:///shop.sqlite3")))

    with closing(node._databases["default"]):
        assert node._table.execute("SELECT * FROM location") == [(directories[0],)]
