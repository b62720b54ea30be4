"""Plain WSGI: the caller's address and scheme come from a trusted proxy or from the connection itself."""

import dataclasses
import ipaddress

import pytest
from django.test import RequestFactory

from orbit_project import wsgi


@pytest.mark.parametrize(
    ("peer", "seen"), [("10.0.0.9", ["203.0.113.7", "https", "/orbit"]), ("192.0.2.1", ["192.0.2.1", "http", ""])]
)
def test_only_a_trusted_proxy_can_say_who_calls(monkeypatch, settings, peer, seen):
    settings.ORBIT = dataclasses.replace(settings.ORBIT, trusted_proxies=(ipaddress.ip_network("10.0.0.0/8"),))
    names = ("REMOTE_ADDR", "wsgi.url_scheme", "SCRIPT_NAME")
    monkeypatch.setattr(wsgi, "_django", lambda environ, _: [environ[name] for name in names])
    monkeypatch.setattr(wsgi, "_set_up_process", lambda: None)
    forwarded = {"X-Forwarded-For": "203.0.113.7", "X-Forwarded-Proto": "https", "X-Forwarded-Prefix": "/orbit"}
    request = RequestFactory().get("/", REMOTE_ADDR=peer, headers=forwarded)

    assert wsgi.application(request.environ, lambda *answer: None) == seen
