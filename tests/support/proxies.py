"""Chooses the database proxy for a server's engine."""

import ssl

from orbit_project.config.database_urls import parse_database_url
from tests.support import engine
from tests.support.database_proxy import DatabaseProxy
from tests.support.mysql_proxy import MysqlProxy
from tests.support.postgres_proxy import PostgresProxy


def proxy_to(
    database_url: str | None = None, *, tls: ssl.SSLContext | None = None, remember: int | None = None
) -> DatabaseProxy:
    """Start a proxy in front of the URL's server, by default the server of this run."""
    server = engine.database_server() if database_url is None else parse_database_url(database_url)
    if server.engine == engine.POSTGRESQL:
        return PostgresProxy(server.host, server.port or 5432, tls=tls, remember=remember)
    unix_socket = server.option.get("unix_socket")
    return MysqlProxy(server.host, server.port or 3306, unix_socket=unix_socket, tls=tls, remember=remember)
