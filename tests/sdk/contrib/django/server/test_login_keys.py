"""The keys with which a project signs its users' requests."""

import pytest

from orbit_sdk.contrib.django.backend import OrbitBackend
from orbit_sdk.contrib.django.server.login_keys import login_keys
from orbit_sdk.contrib.django.server.options import node_options
from orbit_sdk.errors import ConfigError

KEY = "k" * 32


def test_each_secure_secret_key_gives_a_key_that_serves_no_other_purpose(settings):
    settings.SECRET_KEY, settings.SECRET_KEY_FALLBACKS = "n" * 32, ["o" * 32, "weak"]
    keys, node = login_keys({"NODE": {}}), node_options({"NODE": {}})
    others = " ".join([*node.tokens, node.server_secret_key, *login_keys({"NODE": {"APPLICATION": "blog"}})])
    assert len(set(keys)) == 2 and not any(key in others for key in keys)


def test_a_separate_server_needs_the_option(no_orbit, monkeypatch):
    monkeypatch.setenv("ORBIT_TOKEN", "orbit_token")
    options = {"URL": "https://orbit.example"}
    with pytest.raises(ConfigError, match=r"Set LOGIN_KEY .* ORBIT_LOGIN_KEYS"):
        login_keys(options)
    options["LOGIN_KEY"] = f"{KEY}\n"
    assert login_keys(options) == [KEY]
    assert KEY not in repr([options, login_keys(options)])


@pytest.mark.parametrize("key", ["short", f"{KEY},{KEY}", [KEY]])
def test_the_check_reports_an_invalid_key(no_orbit, key):
    (error,) = OrbitBackend("default", {"OPTIONS": {"LOGIN_KEY": key}}).check()
    assert "LOGIN_KEY must be 32 to 512" in error.msg and KEY not in error.msg
