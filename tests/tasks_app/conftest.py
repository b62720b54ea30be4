"""Fixtures of the domain tests: interleavings that are forced, answers that are lost."""

import ssl
import threading
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from django.db import connection

from tasks_app.databases import crash_points
from tasks_app.domain.core.claims.claims import Offer
from tasks_app.domain.plans import firing
from tasks_app.runtime import hints
from tasks_app.runtime.hints import Hint
from tests.support.certificates import CertificateAuthority, IssuedCertificate
from tests.support.database_proxy import DatabaseProxy
from tests.support.proxies import proxy_to
from tests.tasks_app import factories as f
from tests.tasks_app.concurrency import Actor, beside


@pytest.fixture(autouse=True)
def turns_of_plans_never_end(monkeypatch: pytest.MonkeyPatch) -> None:
    """One call fires all that is due, however slow the machine is."""
    monkeypatch.setattr(firing, "TURN_SECONDS", 3600)


@pytest.fixture
def reserved(tenant: f.Tenant) -> Offer:
    return f.reserved(tenant)


@pytest.fixture
def running(tenant: f.Tenant) -> Offer:
    return f.running(tenant)


@pytest.fixture
def told() -> Iterator[list[Hint]]:
    """The hints of this process."""
    seen: list[Hint] = []
    undo = hints.subscribe(seen.append)
    yield seen
    undo()


class Points:
    """What tests hang on the crash points of the domain: `points["sweep.read"] = action`, run when it is passed."""

    def __init__(self) -> None:
        self._actions: dict[str, Callable[[], None]] = {}
        self.never_passed: set[str] = set()

    def __setitem__(self, name: str, action: Callable[[], None]) -> None:
        self._actions[name] = action
        self.never_passed.add(name)

    def once(self, name: str, action: Callable[[], None]) -> None:
        """Runs `action` at the first passing only."""

        def first() -> None:
            if self._actions.pop(name, None) is not None:
                action()

        self[name] = first

    def pause(self, name: str, action: Callable[[], Any]) -> tuple[Actor, Callable[[], None]]:
        """Runs `action` in a thread until it reaches the point. Returns its actor, and the function that resumes it."""
        reached, resumed = threading.Event(), threading.Event()
        self.once(name, lambda: (reached.set(), resumed.wait(60)))
        actor = beside(action)
        assert reached.wait(60)
        return actor, resumed.set

    def __call__(self, name: str) -> None:
        action = self._actions.get(name)
        if action is not None:
            self.never_passed.discard(name)
            action()


@pytest.fixture
def points(monkeypatch: pytest.MonkeyPatch) -> Iterator[Points]:
    """Forces an interleaving: what another actor does exactly at a commit boundary of the one under test."""
    armed = Points()
    monkeypatch.setattr(crash_points, "point", armed)
    yield armed
    assert not armed.never_passed, "nothing was tried there"


@pytest.fixture(scope="session")
def proxy_certificate(tmp_path_factory: pytest.TempPathFactory) -> IssuedCertificate:
    return CertificateAuthority(tmp_path_factory.mktemp("proxy")).issue("127.0.0.1")


@pytest.fixture(params=["clear text", "TLS"])
def proxy(
    database: None, request: pytest.FixtureRequest, proxy_certificate: IssuedCertificate
) -> Iterator[DatabaseProxy]:
    """A proxy between this process and the server; the verbs of the test go through it, its looks at rows too.

    Each test runs with and without TLS, because the driver reports a lost connection with different error codes.
    """
    settings = connection.settings_dict
    real = {name: settings[name] for name in ("HOST", "PORT", "OPTIONS")}
    options = {name: value for name, value in real["OPTIONS"].items() if not name.startswith("ssl")}
    tls = None
    if request.param == "TLS":
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(proxy_certificate.certificate, proxy_certificate.key)
        if connection.vendor == "postgresql":
            options.update(sslrootcert=str(proxy_certificate.authority), sslmode="verify-full")
        else:
            options.update(ssl={"ca": str(proxy_certificate.authority)}, ssl_mode="VERIFY_IDENTITY")
    with proxy_to(tls=tls) as between:
        connection.close()
        settings.update(HOST=between.host, PORT=str(between.port), OPTIONS=options)
        try:
            yield between
        finally:
            settings.update(real)
            connection.close()
