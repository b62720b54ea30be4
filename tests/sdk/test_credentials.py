"""Where the URL and the token come from, and that the token stays hidden."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from orbit_sdk import AsyncOrbitClient, ConfigError, Credentials, InvalidRequest, OrbitClient, Policy
from tests.sdk.fake_api import QUEUE
from tests.support.sdk.credentials import TOKEN, write_file


def test_a_credentials_file_gives_url_token_queues_and_policy(tmp_path: Path) -> None:
    credentials = Credentials.from_file(write_file(tmp_path))

    assert credentials.url == "http://127.0.0.1:8080"
    assert credentials.token == TOKEN
    assert credentials.policy is Policy.AGED
    assert credentials.queue_id("reports") == QUEUE
    assert credentials.queue_name(QUEUE) == "reports"


def test_the_environment_names_the_file_and_its_url_wins(tmp_path: Path) -> None:
    environ = {"ORBIT_URL": "http://other:1/", "ORBIT_CREDENTIALS_FILE": str(write_file(tmp_path))}

    assert Credentials.from_env(environ).url == "http://other:1"


def test_the_environment_may_give_the_token_itself() -> None:
    credentials = Credentials.from_env({"ORBIT_URL": "http://h", "ORBIT_TOKEN": TOKEN})

    assert (credentials.url, credentials.token) == ("http://h", TOKEN)


def test_a_client_reads_the_environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("ORBIT_URL", raising=False)
    monkeypatch.setenv("ORBIT_CREDENTIALS_FILE", str(write_file(tmp_path)))

    with OrbitClient.from_env() as client:
        assert client.credentials.queue_id("reports") == QUEUE


@pytest.mark.parametrize(
    ("environ", "missing"),
    [({}, "ORBIT_CREDENTIALS_FILE"), ({"ORBIT_URL": "http://h"}, "ORBIT_TOKEN"), ({"ORBIT_TOKEN": TOKEN}, "ORBIT_URL")],
)
def test_what_is_missing_in_the_environment_is_named(environ: dict[str, str], missing: str) -> None:
    with pytest.raises(ConfigError, match=missing):
        Credentials.from_env(environ)


@pytest.mark.parametrize(
    ("changes", "complaint"),
    [
        ({"url": ...}, "contains no url"),
        ({"token": ...}, "token"),
        ({"token": "with blank"}, "printable"),
        ({"queues": {"reports": "no id"}}, "queues"),
        ({"queues": ["reports"]}, "queues"),
        ({"policy": "FIFO"}, "policy"),
        ({"url": "ftp://h"}, "http"),
    ],
)
def test_a_wrong_file_is_refused_with_what_is_wrong(tmp_path: Path, changes: dict[str, Any], complaint: str) -> None:
    with pytest.raises(ConfigError, match=complaint) as refusal:
        Credentials.from_file(write_file(tmp_path, **changes))

    assert "with blank" not in str(refusal.value)


@pytest.mark.parametrize("text", ["", "[]", '{"token": 1', '{"token":"a","token":"b"}'])
def test_a_file_that_is_no_json_object_is_refused(tmp_path: Path, text: str) -> None:
    path = tmp_path / "broken.json"
    path.write_text(text)

    with pytest.raises(ConfigError, match=r"broken\.json"):
        Credentials.from_file(path)


def test_a_missing_file_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="cannot be read"):
        Credentials.from_file(tmp_path / "nowhere.json")


def test_a_name_that_the_file_lacks_is_refused_with_the_known_ones(tmp_path: Path) -> None:
    credentials = Credentials.from_file(write_file(tmp_path))

    with pytest.raises(InvalidRequest, match="'report' is not a queue id or .*: reports"):
        credentials.queue_id("report")


def test_without_a_file_a_queue_is_given_by_its_id() -> None:
    credentials = Credentials("http://h", TOKEN)

    assert credentials.queue_id(QUEUE) == QUEUE
    with pytest.raises(InvalidRequest, match="not a queue id or a known queue name; known names: none"):
        credentials.queue_id("reports")


async def test_no_representation_shows_the_token(tmp_path: Path) -> None:
    credentials = Credentials.from_file(write_file(tmp_path))
    blocking, coroutine = OrbitClient.from_credentials(credentials), AsyncOrbitClient.from_credentials(credentials)

    for shown in (repr(credentials), str(credentials), repr(blocking), repr(coroutine), f"{blocking}"):
        assert TOKEN not in shown
    blocking.close()
    await coroutine.close()


def test_a_rotated_token_is_read_again(tmp_path: Path) -> None:
    credentials = Credentials.from_file(write_file(tmp_path), url="http://other:1").with_queues({"more": "d" * 32})
    write_file(tmp_path, token="orbit_new")

    fresh = credentials.read_again()

    assert (fresh.token, fresh.url) == ("orbit_new", "http://other:1")
    assert fresh.queue_id("more") == "d" * 32


def test_reading_again_keeps_the_choice_of_a_direct_connection(tmp_path: Path) -> None:
    credentials = replace(Credentials.from_file(write_file(tmp_path)), use_proxy=False)

    assert credentials.read_again().use_proxy is False


@pytest.mark.parametrize(
    "changes",
    [{"namespace_id": "e" * 32}, {"namespace_id": ..., "queues": {"reports": "e" * 32}}],
    ids=["id", "queues"],
)
def test_a_file_of_another_namespace_is_not_adopted(tmp_path: Path, changes: dict[str, Any]) -> None:
    credentials = Credentials.from_file(write_file(tmp_path))
    write_file(tmp_path, token="orbit_new", **changes)

    assert credentials.read_again() is credentials


def test_a_file_without_a_namespace_does_not_erase_the_known_one(tmp_path: Path) -> None:
    credentials = Credentials.from_file(write_file(tmp_path))
    write_file(tmp_path, token="orbit_new", namespace_id=...)

    fresh = credentials.read_again()

    assert (fresh.token, fresh.namespace_id) == ("orbit_new", "b" * 32)


def test_an_invalid_new_file_is_logged(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    credentials = Credentials.from_file(write_file(tmp_path))
    path = write_file(tmp_path, token=...)

    assert credentials.read_again() is credentials
    assert str(path) in caplog.text


def test_a_file_that_went_away_leaves_the_credentials_as_they_are(tmp_path: Path) -> None:
    path = write_file(tmp_path)
    credentials = Credentials.from_file(path)
    path.unlink()

    assert credentials.read_again() is credentials
