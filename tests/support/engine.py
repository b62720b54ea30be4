"""Which database engine this test run uses, and how its databases are named.

`ORBIT_TEST_ENGINE` is `sqlite` (default), `mysql` or `postgresql`. `ORBIT_TEST_MYSQL_URL` or `ORBIT_TEST_POSTGRES_URL`
names a server; without it a private one is started for this run. Every database and role that the tests make carries
this run's token in its name, so that nothing which was there before is changed. Imported by the settings, before Django
is ready.
"""

import atexit
import hashlib
import os
import shutil
from contextlib import ExitStack
from pathlib import Path
from urllib.parse import urlsplit

from orbit_project.config.database_urls import DatabaseUrl, parse_database_url
from tests.support.mariadb import start_private_mariadb
from tests.support.postgres import private_postgres
from tests.support.scratch import one_run

SQLITE, MYSQL, POSTGRESQL = "sqlite", "mysql", "postgresql"
# Whether the test that runs is marked as one that stands on a database (tests/conftest.py).
is_expected = True
# A forked child drops its `atexit` handlers. Without this reference, that would collect the stack and stop the server.
_postgres = ExitStack()


def chosen_engine() -> str:
    """`sqlite`, `mysql` or `postgresql`, from the environment."""
    engine = os.environ.get("ORBIT_TEST_ENGINE", SQLITE)
    if engine not in (SQLITE, MYSQL, POSTGRESQL):
        raise SystemExit(f"ORBIT_TEST_ENGINE: expected sqlite, mysql or postgresql; found {engine!r}")
    return engine


def _prepare() -> None:
    """Fix this run's token, directory and server once; parallel test processes inherit them by the environment."""
    if "ORBIT_TEST_RUN_TOKEN" not in os.environ:
        os.environ.update(one_run())
        atexit.register(shutil.rmtree, os.environ["ORBIT_TEST_DIRECTORY"], ignore_errors=True)
    if chosen_engine() == MYSQL and not os.environ.get("ORBIT_TEST_MYSQL_URL"):
        server = start_private_mariadb(scratch=True)
        atexit.register(server.stop)
        os.environ["ORBIT_TEST_MYSQL_URL"] = server.url
    if chosen_engine() == POSTGRESQL and not os.environ.get("ORBIT_TEST_POSTGRES_URL"):
        atexit.register(_postgres.close)
        os.environ["ORBIT_TEST_POSTGRES_URL"] = _postgres.enter_context(private_postgres()).url


def worker_name() -> str:
    """Which of the parallel test processes this is; part of names that they must not share."""
    return os.environ.get("PYTEST_XDIST_WORKER", "main")


def directory() -> Path:
    """This test process's own directory; removed when the run ends. Parallel processes do not share it."""
    own = Path(os.environ["ORBIT_TEST_DIRECTORY"]) / worker_name()
    own.mkdir(exist_ok=True)
    return own


def database_name(purpose: str) -> str:
    """The name of a database that only this run uses."""
    return f"orbit_test_{os.environ['ORBIT_TEST_RUN_TOKEN']}_{purpose}"


def database_url(purpose: str) -> str:
    """The URL of such a database (or file), for a process of its own. It is not created here."""
    if chosen_engine() == SQLITE:
        return f"sqlite:///{directory()}/{database_name(purpose)}.sqlite3"
    if chosen_engine() == POSTGRESQL:
        # Each database belongs to an unprivileged role of the same name.
        name = database_name(purpose)
        admin = urlsplit(postgres_admin_url(name))
        password = hashlib.sha256(admin.geturl().encode()).hexdigest()[:24]
        return admin._replace(netloc=f"{name}:{password}@{admin.netloc.rpartition('@')[2]}").geturl()
    server = mysql_server()
    login = server.user + (f":{server.password}" if server.password else "")
    query = "&".join(f"{key}={value}" for key, value in server.options)
    return f"mysql://{login}@{server.host}:{server.port or 3306}/{database_name(purpose)}" + (
        f"?{query}" if query else ""
    )


def mysql_server() -> DatabaseUrl:
    """The server of `ORBIT_TEST_MYSQL_URL`; the database named in it is never touched."""
    return parse_database_url(os.environ["ORBIT_TEST_MYSQL_URL"])


def postgres_admin_url(database: str | None = None) -> str:
    """The superuser's URL, `ORBIT_TEST_POSTGRES_URL`, optionally for another database on that server."""
    url = os.environ["ORBIT_TEST_POSTGRES_URL"]
    return url if database is None else urlsplit(url)._replace(path=f"/{database}").geturl()


def database_server() -> DatabaseUrl:
    """This run's MariaDB or PostgreSQL server."""
    return parse_database_url(postgres_admin_url()) if chosen_engine() == POSTGRESQL else mysql_server()


_prepare()
