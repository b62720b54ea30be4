"""Which Orbit database a project admits, and what `orbit_confirm_database` accepts."""

import json
import re
from datetime import timedelta
from itertools import product
from unittest.mock import Mock

import pytest
from django.core.management import CommandError, call_command
from django.utils import timezone

from orbit_sdk.contrib.django.server.copies import ProjectGuard
from orbit_sdk.contrib.django.server.discovery import node_urls
from orbit_sdk.contrib.django.server.identity import DatabaseGuard, confirm_database
from orbit_sdk.contrib.django.server.models import NodeAddress, NodeDatabase, ProjectDatabase
from orbit_sdk.contrib.django.server.options import node_options
from orbit_sdk.errors import ConfigError, ConnectionLost

pytestmark = [pytest.mark.database, pytest.mark.usefixtures("transactional_db")]
FIRST, SECOND = "a" * 32, "b" * 32


def copy_project():
    ProjectGuard().require_original()
    elsewhere = json.loads(ProjectDatabase.objects.get().fingerprint) | {"places": ["production"]}
    ProjectDatabase.objects.update(fingerprint=json.dumps(elsewhere))


def start(*findings, alias="default", **more):
    DatabaseGuard(alias, "django/production", Mock()).admit(*findings, **more)


def refusal_of(*findings, **more):
    with pytest.raises(ConfigError) as refusal:
        start(*findings, **more)
    return str(refusal.value)


def confirm_as_told(refusal):
    confirm_database("django/production", re.findall(r"orbit_confirm_database (\w+)", refusal)[0])


@pytest.mark.smoke
def test_a_refusal_states_all_that_its_confirmation_overrides_and_nothing_else():
    for case in filter(any, product([False, True], repeat=4)):
        is_project_copy, is_another, is_copy, is_restored = case
        NodeDatabase.objects.all().delete()
        start(FIRST)
        if is_project_copy:
            copy_project()
        findings = SECOND if is_another else FIRST, is_copy, is_restored

        refusal = refusal_of(*findings)

        expected = {
            "the project's database is a copy": is_project_copy,
            "send the copied outbox": is_project_copy,
            f"NODE leads to the Orbit database {SECOND}": is_another,
            f"leave the tasks in {FIRST} behind": is_another,
            "Orbit's database is a copy": is_copy,
            "run the copied tasks": is_copy,
            "does not know a task": is_restored and not is_another,
            "orbit_recover": (is_copy or is_restored) and not is_another,
        }
        assert {words: words in refusal for words in expected} == expected, case
        confirm_as_told(refusal)
        start(*findings)


def test_the_nodes_obstacles_are_stated_too_and_outlast_a_confirmation():
    copy_project()
    obstacles = ["one", "run `manage.py orbit_server two`"]

    refusal = refusal_of(FIRST, obstacles=obstacles)
    confirm_as_told(refusal)

    assert re.search(r"(?s)is a copy.*not enough: one.*two", refusal)
    remaining = refusal_of(FIRST, obstacles=obstacles, alias="reports")
    assert remaining == "one.\nAlso, run `manage.py orbit_server --backend reports two`"
    assert not NodeDatabase.objects.exists()


def test_an_obstacle_to_a_restarting_node_does_not_stop_its_command():
    guard = DatabaseGuard("default", "django/production", Mock())
    guard.admit(FIRST)

    with pytest.raises(ConfigError, match="unfinished"):
        guard.admit(FIRST, obstacles=["unfinished"])

    assert guard.is_current()


def test_a_node_that_restarts_on_another_database_stops_its_command_once():
    stop = Mock()
    guard = DatabaseGuard("reports", "django/production", stop)
    guard.admit(FIRST)

    for _ in range(2):
        with pytest.raises(ConfigError, match=f"orbit_confirm_database --backend reports {SECOND}"):
            guard.admit(SECOND)

    stop.assert_called_once_with()
    assert not guard.is_current()


def test_each_namespace_has_its_own_database():
    one, other = DatabaseGuard("default", "django/one", Mock()), DatabaseGuard("other", "django/other", Mock())

    one.admit(FIRST)
    other.admit(SECOND)

    assert one.is_current() and other.is_current()


@pytest.mark.parametrize("database_id", ["", SECOND, FIRST.upper()])
def test_an_id_that_was_not_refused_cannot_be_confirmed(settings, database_id):
    options = {"NODE": {"DATABASE_URL": "sqlite:///orbit.sqlite3"}}
    settings.TASKS = {"default": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend", "OPTIONS": options}}
    guard = DatabaseGuard("default", "django/production", Mock())
    guard.admit(FIRST)

    with pytest.raises(CommandError, match="ID must be that of the database"):
        call_command("orbit_confirm_database", database_id)

    assert guard.is_current()


def test_a_confirmation_covers_one_copy_of_orbits_database():
    guard = DatabaseGuard("default", "django/production", Mock())
    with pytest.raises(ConfigError, match="Orbit's database is a copy"):
        guard.admit(FIRST, is_copy=True)

    confirm_database("django/production", FIRST)
    guard.admit(FIRST, is_copy=True)
    guard.end_confirmation()

    with pytest.raises(ConfigError, match="Orbit's database is a copy"):
        guard.admit(FIRST, is_copy=True)


def test_a_database_that_was_restored_in_place_needs_a_recovery_or_a_confirmation():
    guard = DatabaseGuard("default", "django/production", Mock())
    with pytest.raises(ConfigError, match=r"(?s)does not know a task.*orbit_recover"):
        guard.admit(FIRST, is_restored=True)

    confirm_database("django/production", FIRST)
    guard.admit(FIRST, is_restored=True)


def test_copied_node_addresses_are_used_neither_before_nor_after_the_confirmation():
    node = node_options({"NODE": {}})
    copy_project()
    seen_at = timezone.now() + timedelta(days=1)
    NodeAddress.objects.create(namespace=node.name, machine="other", url="http://original.invalid", seen_at=seen_at)

    with pytest.raises(ConnectionLost, match="is a copy") as refusal:
        node_urls(node)
    call_command(*re.findall(r"`manage.py (.*)`", str(refusal.value))[0].split())

    assert not ProjectGuard().is_copy()
    with pytest.raises(ConnectionLost, match="no Orbit node is running"):
        node_urls(node)
