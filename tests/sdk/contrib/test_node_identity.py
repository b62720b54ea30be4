"""Which Orbit database a project admits, and what `orbit_confirm_database` accepts."""

from unittest.mock import Mock

import pytest
from django.core.management import CommandError, call_command

from orbit_sdk.contrib.django.server.identity import DatabaseGuard
from orbit_sdk.errors import ConfigError

pytestmark = [pytest.mark.database, pytest.mark.django_db(transaction=True)]
FIRST, SECOND = "a" * 32, "b" * 32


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
