"""An operator upgrades a busy site by the manual's steps. No request fails, and every task runs as its options say.

A report holds the tables open during each command. If you change the steps in the manual, change them here too.
"""

from contextlib import ExitStack
from pathlib import Path

import pytest
from django.db.migrations.loader import MigrationLoader

from tests.releases.archive import ROOT, version_of
from tests.releases.deployment import LATEST, checkout_of, install_server
from tests.releases.rehearsal.audit import broken_promises
from tests.releases.rehearsal.balancer import LoadBalancer
from tests.releases.rehearsal.manual import arguments_in, upgrade_steps
from tests.releases.rehearsal.site import Site
from tests.support.databases import private_database
from tests.support.ports import free_port
from tests.support.server import ServerProcess, orbit_environ

pytestmark = [
    pytest.mark.processes,
    pytest.mark.database,
    pytest.mark.slow,
    pytest.mark.timeout(900),
]
OLD_SERVER = f"(Orbit {version_of(LATEST)})"


@pytest.mark.postgresql_only("the manual's setup for NODE")
def test_a_deploy_under_node_harms_nothing(tmp_path: Path) -> None:
    _backup, _install, _stop, migrate_orbit, migrate, _start, _webs = upgrade_steps("Upgrading")
    options = {"NODE": {"BIND": f"127.0.0.1:{free_port()}"}}
    with private_database("store") as url, Site(tmp_path, "orbit", options, [url]) as site:
        site.open()

        site.install()
        if needs_stopped_servers():
            assert_both_servers_are_named(site.refusal_of("-m", "django", *arguments_in(migrate_orbit)))
            site.stop_instances()
        site.manage(*arguments_in(migrate_orbit))
        site.manage(*arguments_in(migrate))
        old_instances = list(site.instances)  # In a rolling deploy, they have run during the migrations.
        site.start_instances()
        site.wait_for_orders()
        site.stop_instances(old_instances)
        restart_webs(site)

        assert broken_promises(site) == []


@pytest.mark.mariadb_only("the manual's setup for separate servers")
def test_a_deploy_with_separate_servers_harms_nothing(tmp_path: Path) -> None:
    steps = upgrade_steps("Upgrading separate servers")
    _install, _stop_workers, _stop_servers, migrate_orbit, _start_servers, migrate, _start_workers, _webs = steps
    migrate_command = ("-m", "orbit_project.command", *arguments_in(migrate_orbit, "orbit-server"))
    credentials = tmp_path / "credentials.json"
    with ExitStack() as stack:
        project_url = stack.enter_context(private_database("store"))
        orbit_url = stack.enter_context(private_database("release"))
        install_server(LATEST, orbit_url, credentials)
        servers = [ServerProcess(orbit_url, arguments=("--drain-timeout=3",)) for _ in range(2)]
        for server in servers:
            server.checkout = checkout_of(LATEST)
            stack.enter_context(server)
        balancer = stack.enter_context(LoadBalancer([server.port for server in servers]))
        options = {"URL": balancer.url, "CREDENTIALS_FILE": str(credentials)}
        site = stack.enter_context(Site(tmp_path, "orbit_tasks_worker", options, [project_url, orbit_url]))
        site.open()
        environ = orbit_environ(orbit_url, DJANGO_SETTINGS_MODULE="orbit_project.settings")

        site.install()
        if needs_stopped_servers():
            assert_both_servers_are_named(site.refusal_of(*migrate_command, **environ))
        site.stop_instances()
        with site.customers.only_ordering():  # As the manual says, results and `cancel_all()` need a server.
            assert [server.stop() for server in servers] == [0, 0]
            site.wait_for_orders()
            site.run(*migrate_command, **environ)
            for server in servers:
                server.checkout = ROOT
                server.start()
            site.manage(*arguments_in(migrate))  # On MariaDB, a cancel can also deadlock with a schema change.
        site.start_instances()
        site.wait_for_orders()
        restart_webs(site)

        assert broken_promises(site) == []


def needs_stopped_servers() -> bool:
    """Whether a migration that the latest release lacks cannot run beside its servers."""
    return any(
        getattr(migration, "needs_stopped_servers", False)
        for migration in MigrationLoader(None).disk_migrations.values()
        if not (checkout_of(LATEST) / f"{migration.__module__.replace('.', '/')}.py").exists()
        and migration.app_label != "orbit_outbox"
    )


def assert_both_servers_are_named(output: str) -> None:
    refusal = output.partition("needs every Orbit server stopped")[2]
    assert refusal.count(OLD_SERVER) == 2, output


def restart_webs(site: Site) -> None:
    for index in range(len(site.webs)):
        site.restart_web(index)
