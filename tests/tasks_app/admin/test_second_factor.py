"""The login: guessing is slowed down, and a user who has a second factor does not get in without it."""

import re
from pathlib import Path
from typing import Any

import pytest
from django.contrib.auth.models import User
from django.core.management import call_command
from django.test import Client
from django_otp.oath import totp
from django_otp.plugins.otp_totp.models import TOTPDevice

PASSWORD = "a long enough password"  # noqa: S105


@pytest.fixture
def user(database: None) -> User:
    return User.objects.create_user("on-duty", password=PASSWORD, is_staff=True)


@pytest.fixture
def written(user: User, tmp_path: Path) -> str:
    """What the command wrote for the user's authenticator."""
    output = tmp_path / "factor"
    call_command("orbit_operator", "second-factor", user.username, "--output", str(output))
    assert output.stat().st_mode & 0o777 == 0o600
    return output.read_text(encoding="utf-8")


def log_in(code: str = "", *, username: str = "on-duty", password: str = PASSWORD, **meta: str) -> Any:
    return Client(**meta).post("/admin/login/", {"username": username, "password": password, "code": code})


def test_a_login_page_that_was_opened_by_itself_leads_to_the_start_page(user: User):
    answer = log_in()
    assert (answer.status_code, answer["Location"]) == (302, "/admin/")


def test_guessing_is_slowed_down_for_that_user_and_address_alone(user: User):
    User.objects.create_user("off-duty", password=PASSWORD, is_staff=True)
    assert [log_in(password="wrong").status_code for _ in range(5)] == [200, 200, 200, 200, 429]
    assert log_in().status_code == 429
    assert log_in(username="off-duty").status_code == log_in(REMOTE_ADDR="203.0.113.9").status_code == 302


def test_without_the_code_the_password_opens_nothing(user: User, written: str):
    answer = log_in()
    assert answer.status_code == 200 and "Enter the one-time code" in answer.content.decode()


@pytest.mark.smoke
def test_a_code_opens_once(user: User, written: str):
    code = f"{totp(TOTPDevice.objects.get(user=user).bin_key):06}"
    assert log_in(code).status_code == 302
    assert log_in(code).status_code == 200


def test_each_spare_code_opens_once(user: User, written: str):
    codes = written.split("(each works once):\n")[1].split()
    assert len(codes) == 10 and re.search(r"otpauth://totp/\S+secret=", written)
    assert [log_in(codes[0]).status_code, log_in(codes[0]).status_code] == [302, 200]


def test_a_spare_code_can_be_typed_in_capitals(user: User, written: str):
    assert log_in(written.split()[-1].upper()).status_code == 302


def test_guessing_the_code_closes_the_door(user: User, written: str):
    assert [log_in("000000").status_code for _ in range(5)][-1] == 429


def test_a_lost_authenticator_is_taken_off(user: User, written: str):
    call_command("orbit_operator", "no-second-factor", user.username)
    assert log_in().status_code == 302


def test_a_second_factor_ends_the_sessions_that_a_password_opened(user: User, tmp_path: Path):
    own, other = Client(), Client()
    own.force_login(user)
    other.force_login(User.objects.create_user("off-duty", is_staff=True))

    call_command("orbit_operator", "second-factor", user.username, "--output", str(tmp_path / "factor"))

    assert [client.get("/admin/password_change/").status_code for client in (own, other)] == [302, 200]
