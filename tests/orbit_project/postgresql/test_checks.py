"""A database that Orbit cannot use is refused with the statement that fixes it."""

from io import StringIO

import pytest
from django.core.management import CommandError, call_command
from django.db import connection

from tasks_app.databases.postgresql import session
from tasks_app.databases.upkeep import server_faults
from tests.support import engine
from tests.support.databases import connect, private_database
from tests.support.python import run_python
from tests.support.server import ROOT, manage, orbit_environ

pytestmark = [pytest.mark.database, pytest.mark.postgresql_only("checks its settings and privileges")]


@pytest.fixture
def url():
    with private_database("checks") as url:
        yield url


@pytest.fixture
def name(url):
    """The name of the database and of its owner."""
    return url.partition("?")[0].rpartition("/")[2]


@pytest.fixture
def admin(name):
    with connect(engine.postgres_admin_url(name)) as admin:
        yield admin


def fix(message):
    assert "Run: " in message and "Traceback" not in message, message
    return message.partition("Run: ")[2]


@pytest.mark.parametrize(
    "mistake",
    [
        "CREATE SCHEMA orbit",
        "CREATE SCHEMA orbit; GRANT USAGE ON SCHEMA orbit TO {name}",
        "CREATE SCHEMA orbit AUTHORIZATION {name}; CREATE TABLE item (); GRANT SELECT ON item TO {name}",
        "ALTER DATABASE {name} SET standard_conforming_strings = off",
        "ALTER DATABASE {name} SET DateStyle = German",
    ],
)
def test_the_printed_statement_fixes_the_fault(url, name, admin, use, mistake):
    admin.execute(mistake.format(name=name))
    use(url)

    (fault,) = server_faults(connection)
    admin.execute(fix(fault))

    use(url)
    assert server_faults(connection) == []


def test_a_role_that_may_not_create_the_schema_migrates_once_it_exists(url, name, admin):
    admin.execute(f"ALTER DATABASE {name} OWNER TO current_user; CREATE TABLE public.django_migrations ()")

    admin.execute(fix(manage(url, "migrate", check=False).stderr))
    manage(url, "migrate", "sessions")

    assert admin.execute("SELECT app FROM orbit.django_migrations").fetchall() == [("sessions",)]


def test_migrate_warns_until_the_role_that_makes_backups_can_read_the_schema(url, name, admin, use):
    def migrate():
        errors = StringIO()
        call_command("migrate", "contenttypes", verbosity=0, skip_checks=True, stderr=errors)
        return errors.getvalue()

    backup = f"{name}_backup"
    admin.execute(f"CREATE ROLE {backup} LOGIN; CREATE TABLE public.one (); CREATE TABLE public.other ()")
    use(url)
    try:
        admin.execute(f"GRANT CONNECT ON DATABASE {name} TO {backup}; GRANT SELECT ON public.one TO {backup}")
        admin.execute(f"GRANT SELECT ON public.other TO {backup}")
        warning = migrate()
        admin.execute(f"REVOKE SELECT ON public.other FROM {backup}")
        assert migrate() == ""  # It cannot dump the database anyway.
        admin.execute(f"GRANT SELECT ON public.other TO {backup}")
        assert migrate() == warning

        with connect(url) as owner:
            owner.execute(fix(warning))
            owner.execute("CREATE TABLE orbit.item (id serial)")

        assert migrate() == ""
        admin.execute(f"SET ROLE {backup}; SELECT FROM orbit.item, orbit.item_id_seq")
        admin.execute("SELECT FROM orbit.django_migrations, orbit.django_migrations_id_seq")
    finally:
        admin.execute(f"RESET ROLE; DROP OWNED BY {backup}; DROP ROLE {backup}")


def test_a_role_that_may_not_change_the_tables_is_told_when_it_must(url, name, admin):
    manage(url, "migrate", "contenttypes", "0001")
    admin.execute(f"ALTER TABLE django_content_type OWNER TO current_user; GRANT ALL ON django_content_type TO {name}")

    admin.execute(fix(manage(url, "migrate", "contenttypes", check=False).stderr))

    assert "0002_remove_content_type_name... OK" in manage(url, "migrate", "contenttypes").stdout


def test_another_encoding_is_refused_before_anything_is_created(url, name):
    with connect(engine.postgres_admin_url()) as admin:
        admin.execute(f"DROP DATABASE {name}")
        admin.execute(f"CREATE DATABASE {name} OWNER {name} ENCODING LATIN1 LOCALE 'C' TEMPLATE template0")

    for command in ("migrate", "orbit_serve"):
        assert "ENCODING 'UTF8'" in fix(manage(url, command, check=False).stderr)

    with connect(url) as owner:
        assert owner.execute("SELECT to_regnamespace('orbit')").fetchone() == (None,)


def test_the_schema_of_another_project_is_refused(url, use):
    with connect(url) as owner:
        owner.execute("CREATE SCHEMA orbit; CREATE TABLE django_migrations AS SELECT 'satellites' AS app")
    use(url)

    (fault,) = server_faults(connection)

    assert "another Django project" in fault


def test_a_proxy_that_sends_reads_to_a_standby_is_named(url, use, monkeypatch):
    monkeypatch.setattr(session, "READS_FROM_STANDBY", "SELECT 1")
    use(url)

    for _ in range(2):  # The refused connection is not kept.
        with pytest.raises(CommandError, match="load_balance_mode=off"):
            call_command("migrate")


def test_a_read_that_misses_the_search_path_does_not_blame_the_project(url, use):
    use(url)
    with connection.cursor() as cursor:
        cursor.execute("CREATE TABLE public.django_migrations AS SELECT 'shop' AS app; SET search_path = public")

    assert server_faults(connection) == []


@pytest.mark.parametrize("role", ["pg_monitor", "it's 100%; unknown"])
def test_a_role_that_cannot_be_assumed_is_named(url, name, use, role):
    use(url, assume_role=role)

    (fault,) = server_faults(connection)

    assert fault.endswith(f'GRANT "{role}" TO "{name}"')


def test_the_doctor_describes_the_server(url):
    done = run_python("-m", "tools.doctor_database", env=orbit_environ(url), cwd=ROOT, timeout=200)

    assert "schema orbit, READ COMMITTED" in done.stdout, done.stderr
    assert "to apply" in done.stdout


def test_the_doctor_reports_a_missing_privilege(url, admin, name):
    admin.execute(f"CREATE SCHEMA orbit AUTHORIZATION {name}; CREATE TABLE django_migrations ()")

    done = run_python("-m", "tools.doctor_database", env=orbit_environ(url), cwd=ROOT, timeout=200)

    assert fix(done.stdout + done.stderr).startswith("GRANT SELECT")
