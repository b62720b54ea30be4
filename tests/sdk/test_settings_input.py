"""The SDK reads its settings as people save them, or raises ConfigError."""

import json
from pathlib import Path
from typing import Any

import pytest

from orbit_sdk import App, Config, ConfigError, Credentials, OrbitClient, Policy
from tests.sdk.fake_api import TASK, FakeApi


def test_whitespace_around_environment_values_is_ignored() -> None:
    environ = {"ORBIT_URL": " HTTPS://h/Orbit/\r", "ORBIT_TOKEN": "\ufeffsecret\r\n", "ORBIT_CREDENTIALS_FILE": "\r"}

    assert Credentials.from_env(environ) == Credentials("https://h/Orbit", "secret")


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_credentials_file_saved_on_windows_is_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, encoding: str
) -> None:
    document = {"url": "http://h", "token": "secret", "policy": "strict"}
    (tmp_path / "orbit.json").write_text(json.dumps(document, indent=2), encoding=encoding, newline="\r\n")
    monkeypatch.setenv("HOME", str(tmp_path))

    credentials = Credentials.from_env({"ORBIT_CREDENTIALS_FILE": "~/orbit.json\r", "ORBIT_URL": "\r"})

    assert (credentials.url, credentials.token, credentials.policy) == ("http://h", "secret", Policy.STRICT)


@pytest.mark.parametrize(
    "url", ["http://", "http://h:80a", "http://h:99999", "http://a..b", "http://[::1", "http://h\tx", "http://h/?a"]
)
def test_a_malformed_url_is_a_config_error(url: str) -> None:
    with pytest.raises(ConfigError, match="URL"):
        Credentials(url, "secret")


def test_a_quoted_token_is_refused() -> None:
    with pytest.raises(ConfigError, match="quotation marks"):
        Credentials("http://h", '"secret"')


def test_a_proxy_variable_may_end_in_a_carriage_return(api: FakeApi, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("http_proxy", f"{api.url}\r")
    monkeypatch.setenv("no_proxy", "")
    api.task()

    with OrbitClient("http://127.0.0.1:1", "secret") as client:
        assert client.get_task(TASK).task_id == TASK


def test_a_malformed_proxy_is_a_config_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("http_proxy", "http://proxy:port")
    monkeypatch.setenv("no_proxy", "")

    with pytest.raises(ConfigError, match="HTTP_PROXY"):
        OrbitClient("http://127.0.0.1:1", "secret")


@pytest.mark.parametrize(
    ("name", "value"), [("outbox", "false"), ("drain_timeout", "30"), ("submit_seconds", None), ("queues", ["work"])]
)
def test_a_setting_of_the_wrong_type_is_named(name: str, value: Any) -> None:
    with pytest.raises(ConfigError, match=f"Config.{name} must be"):
        App(Config(**{name: value}))
