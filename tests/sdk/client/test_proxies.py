"""Which proxy the environment selects for a node."""

import os

import pytest

from orbit_sdk.client.transport import proxy_for

PROXY = "http://proxy.invalid:3128"


@pytest.mark.parametrize(
    ("url", "environ", "expected"),
    [
        ("http://orbit.invalid", {"HTTP_PROXY": PROXY}, PROXY),
        ("http://orbit.invalid", {"HTTPS_PROXY": PROXY}, None),
        ("https://orbit.invalid", {"HTTP_PROXY": PROXY}, None),
        ("https://orbit.invalid", {"https_proxy": "proxy.invalid:3128", "ALL_PROXY": "other.invalid"}, PROXY),
        ("https://orbit.invalid", {"ALL_PROXY": PROXY}, PROXY),
        ("https://orbit.invalid", {"WSS_PROXY": PROXY}, PROXY),
        ("https://orbit.invalid", {"ALL_PROXY": PROXY, "NO_PROXY": ".invalid"}, None),
        ("https://orbit.invalid", {"ALL_PROXY": PROXY, "NO_PROXY": "orbit.invalid:443"}, None),
        ("https://orbit.invalid:8443", {"ALL_PROXY": PROXY, "NO_PROXY": "orbit.invalid:443"}, PROXY),
        ("http://[::1]:8080", {"ALL_PROXY": PROXY, "NO_PROXY": "localhost,::1"}, None),
    ],
)
def test_the_proxy_follows_the_scheme_and_no_proxy(monkeypatch, url, environ, expected):
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    for name, value in environ.items():
        monkeypatch.setenv(name, value)

    assert proxy_for(url) == expected
