"""Files and flags of the management commands, as people save and type them."""

import json

import pytest
from django.contrib.auth import get_user_model
from django.contrib.auth.forms import AuthenticationForm

from tasks_app.models import Application
from tests.tasks_app.management.commands import failure, json_output, output

pytestmark = pytest.mark.django_db

BOOTSTRAP = ("orbit_bootstrap", "--application", "shop", "--namespace", "orders", "--environment", "test")
PASSWORD = "correct horse 7 密"


def with_superuser(tmp_path, content, name="root"):
    password_file = tmp_path / "password"
    password_file.write_bytes(content)
    return *BOOTSTRAP, "--output", tmp_path / "out", "--superuser", name, "--superuser-password-file", password_file


def can_log_in(rf, name, password):
    return AuthenticationForm(rf.post("/"), {"username": name, "password": password}).is_valid()


@pytest.mark.parametrize(("prefix", "line_end"), [("\ufeff", "\r\n"), ("\ufeff", ""), ("", "\r")])
def test_the_superuser_can_log_in_however_the_password_file_was_saved(rf, tmp_path, prefix, line_end):
    output(*with_superuser(tmp_path, f"{prefix}{PASSWORD}{line_end}".encode()))

    assert can_log_in(rf, "root", PASSWORD)


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (PASSWORD.encode("gbk"), "not UTF-8"),
        (PASSWORD.encode("utf-16"), "save it as UTF-8"),
        ("correct horse 7".encode("utf-16-le"), "control character"),
        (b"correct horse 7\t\n", "a tab"),
        (b"correct horse 7\x0cmore\n", "control character"),
        (b"\xef\xbb\xbf\r\n", "no password"),
    ],
)
def test_a_password_that_could_not_be_typed_is_refused(tmp_path, content, message):
    refusal = failure(*with_superuser(tmp_path, content))

    assert message in refusal and "horse" not in refusal
    assert not get_user_model().objects.exists() and not Application.objects.exists()


def test_the_superuser_is_named_as_the_login_form_reads_the_name(rf, tmp_path):
    output(*with_superuser(tmp_path, PASSWORD.encode(), name="ｒｏｏｔ\r"))

    assert can_log_in(rf, "root", PASSWORD)


def test_likely_mistakes_get_a_warning(tmp_path):
    printed = output(*with_superuser(tmp_path, b"correct horse 7 \r\n"), "--queue", "mail,work")

    assert "ends with a space" in printed and "repeat --queue" in printed


def test_flags_accept_any_letter_case_stray_separators_and_a_home_folder(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    flags = ("--policy", "strict", "--actions", "Tasks:Read tasks:submit,", "--app-max-running", "5\r")

    output(*BOOTSTRAP, *flags, "--output=~/out")

    written = json.loads((tmp_path / "out").read_text())
    assert (written["policy"], sorted(written["actions"])) == ("STRICT", ["tasks:read", "tasks:submit"])
    assert json_output("orbit_application", "show", "shop")["max_running"] == 5
    assert json_output("orbit_application", "set", "shop", "--max-running", "None")["max_running"] is None
