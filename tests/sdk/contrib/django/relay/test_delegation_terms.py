"""When a project offers its outbox to its embedded server, and when it takes it back."""

import socket
from contextlib import closing

import pytest
from django.db import connection

from orbit_sdk.contract.outbox.delegation import Check, Failure, line_of
from orbit_sdk.contrib.django.relay import delegation
from orbit_sdk.contrib.django.relay.delegation import Delegation

pytestmark = [pytest.mark.django_db, pytest.mark.server_only("on SQLite, the project sends its outbox")]


@pytest.fixture
def link():
    """The project's socket and the server's."""
    own, of_server = socket.socketpair()
    with own, of_server:
        yield own, of_server


def questions_of_term(own):
    with closing(Delegation(lambda: own).begin_term(connection, "")) as term:
        return list(term.questions(None, while_idle=lambda: False))


def test_a_silent_server_loses_its_term(link, monkeypatch, caplog):
    own, of_server = link
    monkeypatch.setattr(delegation, "SILENT_SECONDS_MAX", 0.05)
    of_server.sendall(line_of(Check()))

    assert questions_of_term(own) == [Check()]
    assert "its Orbit node cannot: it has been silent" in caplog.text


def test_the_project_logs_why_the_server_has_failed(link, caplog):
    own, of_server = link
    of_server.sendall(line_of(Failure("no grant")))

    assert questions_of_term(own) == []
    assert "its Orbit node cannot: no grant" in caplog.text


def test_the_next_term_does_not_begin_at_once(link):
    server = Delegation(lambda: link[0])
    server.begin_term(connection, "").close()
    server.close()

    assert server.begin_term(connection, "") is None


@pytest.mark.mariadb_only("lets OPTIONS override NAME")
def test_the_server_is_not_sent_to_a_database_that_the_project_does_not_use(link, monkeypatch):
    connection.ensure_connection()
    monkeypatch.setitem(connection.settings_dict, "NAME", "overridden")

    assert Delegation(lambda: link[0]).begin_term(connection, "") is None


@pytest.mark.mariadb_only("stores times without their zone")
def test_the_server_gets_no_times_in_an_unnamed_zone(link, settings):
    settings.USE_TZ, settings.TIME_ZONE = False, None

    assert Delegation(lambda: link[0]).begin_term(connection, "") is None
