"""What the TLS options of a database URL guarantee, against real servers with and without a certificate."""

import contextlib
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest
from django.db import OperationalError
from django.db.utils import ConnectionHandler

from orbit_project.config.configuration import load
from orbit_project.config.database_urls import parse_database_url
from orbit_project.config.databases import database_settings
from orbit_project.serving.outboxes import Outbox
from tests.support.certificates import CertificateAuthority
from tests.support.mariadb import PrivateMariaDB, start_private_mariadb
from tests.support.server import manage

pytestmark = [pytest.mark.mariadb_only("SQLite has no network connection"), pytest.mark.database]

TLS_ERROR = 2026
ACCESS_DENIED = 1045
CERTIFIED_HOST = "127.0.0.1"
# The same address under a name that the certificate does not list. MariaDB Connector/C 3.4 never checks the name
# "127.0.0.1", so a certificate for another host would not do.
UNCERTIFIED_HOST = "127.1"


@pytest.fixture(scope="module")
def authority(tmp_path_factory) -> CertificateAuthority:
    return CertificateAuthority(tmp_path_factory.mktemp("authority"))


@contextlib.contextmanager
def server_that_logs_logins(*options: str) -> Iterator[PrivateMariaDB]:
    logging = ("--general-log", "--general-log-file=general.log")
    with start_private_mariadb(scratch=True, buffer_pool="32M", options=(*logging, *options)) as server:
        yield server


@pytest.fixture(scope="module")
def tls_server(authority) -> Iterator[PrivateMariaDB]:
    with server_that_logs_logins(*authority.issue(CERTIFIED_HOST).mariadb_options) as server:
        yield server


@pytest.fixture(scope="module")
def plain_server() -> Iterator[PrivateMariaDB]:
    with server_that_logs_logins("--skip-ssl") as server:
        yield server


@pytest.fixture(autouse=True)
def _allow_connections(django_db_blocker) -> Iterator[None]:
    with django_db_blocker.unblock():
        yield


def url_of(server: PrivateMariaDB, query: str, *, host: str = CERTIFIED_HOST, login: str = "orbit") -> str:
    return f"mysql://{login}@{host}:{server.port}/orbit?{query}"


def is_encrypted(url: str) -> bool:
    """Connects as a node does, and asks the server whether the session uses TLS."""
    database = database_settings(parse_database_url(url), base=Path.cwd())
    with contextlib.closing(ConnectionHandler({"default": database})["default"]) as connection:
        with connection.cursor() as cursor:
            cursor.execute("SHOW SESSION STATUS LIKE 'Ssl_cipher'")
            _, cipher = cursor.fetchone()
        return cipher != ""


def try_login(server: PrivateMariaDB, query: str, *, host: str = CERTIFIED_HOST) -> tuple[int, bool]:
    """Connects as an unknown user. Returns the error number, and whether the server received the login."""
    user = f"user{uuid.uuid4().hex[:12]}"
    with pytest.raises(OperationalError) as refused:
        is_encrypted(url_of(server, query, host=host, login=f"{user}:password"))
    return refused.value.args[0], user in (server.datadir / "general.log").read_text()


@pytest.mark.parametrize("mode", ["", "&ssl_mode=VERIFY_IDENTITY", "&ssl_mode=VERIFY_CA"])
def test_a_server_with_the_right_certificate_is_used_over_tls(tls_server, authority, mode):
    assert is_encrypted(url_of(tls_server, f"ssl_ca={authority.certificate}{mode}"))


@pytest.mark.parametrize("mode", ["", "&ssl_mode=VERIFY_CA"])
def test_a_server_without_tls_receives_no_login(plain_server, authority, mode):
    assert try_login(plain_server, f"ssl_ca={authority.certificate}{mode}") == (TLS_ERROR, False)


@pytest.mark.parametrize("mode", ["", "&ssl_mode=VERIFY_CA"])
def test_a_server_certified_by_another_authority_receives_no_login(tls_server, tmp_path, mode):
    other = CertificateAuthority(tmp_path)

    assert try_login(tls_server, f"ssl_ca={other.certificate}{mode}") == (TLS_ERROR, False)


def test_a_server_certified_for_another_host_receives_no_login(tls_server, authority):
    assert try_login(tls_server, f"ssl_ca={authority.certificate}", host=UNCERTIFIED_HOST) == (TLS_ERROR, False)


def test_a_client_certificate_alone_also_verifies_the_server(tls_server, plain_server, authority):
    client = authority.issue("client")
    query = f"ssl_cert={client.certificate}&ssl_key={client.key}"

    assert try_login(plain_server, query) == (TLS_ERROR, False)
    assert try_login(tls_server, query) == (TLS_ERROR, False)
    assert is_encrypted(url_of(tls_server, f"{query}&ssl_ca={authority.certificate}"))


def test_without_ssl_ca_the_authorities_of_the_system_are_trusted(tls_server, authority, monkeypatch):
    assert try_login(tls_server, "ssl_mode=VERIFY_IDENTITY") == (TLS_ERROR, False)

    monkeypatch.setenv("SSL_CERT_FILE", str(authority.certificate))

    assert is_encrypted(url_of(tls_server, "ssl_mode=VERIFY_IDENTITY"))


def test_preferred_accepts_another_host_and_a_server_without_tls(tls_server, plain_server, authority):
    query = f"ssl_ca={authority.certificate}&ssl_mode=PREFERRED"

    assert is_encrypted(url_of(tls_server, query, host=UNCERTIFIED_HOST))
    assert not is_encrypted(url_of(plain_server, query))
    assert try_login(plain_server, query) == (ACCESS_DENIED, True)


def test_preferred_alone_encrypts_and_disabled_does_not(tls_server):
    assert is_encrypted(url_of(tls_server, "ssl_mode=PREFERRED"))
    assert not is_encrypted(url_of(tls_server, "ssl_mode=DISABLED"))


def test_an_outbox_is_not_read_without_tls(plain_server, authority):
    url = url_of(plain_server, f"ssl_ca={authority.certificate}")
    (place,) = load({"ORBIT_DEBUG": "1", "ORBIT_OUTBOXES": f"shop/live={url}"}).outboxes

    with pytest.raises(OperationalError) as refused:
        Outbox(place).send()

    assert refused.value.args[0] == TLS_ERROR


def test_a_command_fails_without_tls_and_says_why(plain_server, authority):
    refused = manage(url_of(plain_server, f"ssl_ca={authority.certificate}"), "migrate", check=False)

    assert refused.returncode == 1
    assert "SSL is required" in refused.stderr
    assert "Traceback" not in refused.stderr


def test_an_option_file_supplies_the_login(tls_server, authority, tmp_path):
    file = tmp_path / "my.cnf"
    file.write_text(f"[shop]\nuser=orbit\nhost={CERTIFIED_HOST}\nport={tls_server.port}\n")
    query = f"read_default_file={file}&read_default_group=shop&ssl_ca={authority.certificate}"

    assert is_encrypted(f"mysql:///orbit?{query}")


def test_a_directory_of_authorities_replaces_those_of_the_system():
    url = parse_database_url("mysql://u@h/d?ssl_capath=/authorities&ssl_cipher=HIGH")

    options = database_settings(url, base=Path.cwd())["OPTIONS"]

    assert (options["ssl_mode"], options["ssl"]) == ("VERIFY_IDENTITY", {"capath": "/authorities", "cipher": "HIGH"})
