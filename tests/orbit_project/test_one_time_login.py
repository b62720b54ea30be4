"""The one-time login: once, in time, from this machine, in debug; otherwise it does not exist."""

import dataclasses
from datetime import timedelta

import pytest
import time_machine
from django.contrib.auth import get_user_model
from django.core.management import CommandError, call_command
from django.test import Client

from orbit_project.config.setting_values import Address
from orbit_project.operators_site.logins import SECONDS_MAX, make_link

pytestmark = pytest.mark.django_db


@pytest.fixture
def link(settings) -> str:
    settings.DEBUG = True
    return make_link("http://127.0.0.1:8080")


def status(link: str, **meta: str) -> int:
    return Client().get(link, **meta).status_code


@pytest.mark.smoke
def test_a_link_logs_in_and_leads_to_the_operators_site(link):
    browser = Client()

    answer = browser.get(link)

    assert (answer.status_code, answer["Location"]) == (302, "/admin/")
    assert browser.get("/admin/").status_code == 200


def test_the_account_that_is_made_has_no_password(link):
    user = get_user_model().objects.get()
    assert user.is_superuser
    assert not user.has_usable_password()


def test_a_second_use_finds_nothing(link):
    assert status(link) == 302
    assert status(link) == 404


def test_a_link_is_good_for_ten_minutes(link):
    with time_machine.travel(0, tick=False) as clock:
        link = make_link("")
        clock.shift(timedelta(seconds=SECONDS_MAX + 1))
        assert status(link) == 404
        clock.shift(timedelta(seconds=-1))
        assert status(link) == 302


def test_a_changed_link_finds_nothing(link):
    assert status(link + "x") == 404
    assert status("/admin/one-time-login") == 404


def test_a_link_works_from_this_machine_only(link):
    assert status(link, REMOTE_ADDR="10.0.0.1") == 404
    assert status(link, HTTP_X_FORWARDED_FOR="203.0.113.9") == 404


def test_a_link_does_nothing_outside_debug(link, settings):
    settings.DEBUG = False

    assert status(link) == 404
    with pytest.raises(CommandError, match="ORBIT_DEBUG"):
        call_command("orbit_login_link", url="http://127.0.0.1:8080")


def test_a_link_works_only_from_this_machine_on_a_node_that_others_can_reach(link, settings):
    settings.ORBIT = dataclasses.replace(settings.ORBIT, http_addr=Address("0.0.0.0", 8080))

    assert status(link, REMOTE_ADDR="10.0.0.1") == 404
    assert status(link, HTTP_X_FORWARDED_FOR="127.0.0.1") == 404
    assert status(link) == 302


def test_an_account_that_lost_its_rights_cannot_use_its_link(link):
    get_user_model().objects.update(is_superuser=False)

    assert status(link) == 404
