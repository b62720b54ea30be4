"""Runs the embedded server that `OPTIONS["NODE"]` describes, and lists its address for the project's processes."""

import json
import logging
import os
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

from orbit_sdk.contract.driver_errors import REFUSED_LOGIN_SECONDS_MAX
from orbit_sdk.contract.stop_signals import exit_on_stop_signal, request_stop
from orbit_sdk.contrib.django.server import discovery, installed
from orbit_sdk.contrib.django.server.derived import create_derived_database, derived_database
from orbit_sdk.contrib.django.server.identity import DatabaseGuard
from orbit_sdk.contrib.django.server.links import mounted_path, site_url
from orbit_sdk.contrib.django.server.login_keys import node_keys
from orbit_sdk.contrib.django.server.options import NodeOptions, node_options
from orbit_sdk.contrib.django.server.process import NodeProcess, listen
from orbit_sdk.contrib.django.sharing.destinations import orbit_backends
from orbit_sdk.errors import ConfigError, OrbitError

_log = logging.getLogger("orbit_sdk.node")
PORTS_TRIED = 16  # Instances on one machine have the same settings, so each takes the next free port.
_beside_outbox: dict[str, NodeProcess] = {}  # this process's servers that can reach the outbox, by alias in TASKS


@contextmanager
def production_node(
    alias: str,
    report: Callable[[str], None],
    *,
    starts: bool = True,
    is_burst: bool = False,
    on_failure: Callable[[], None] = lambda: None,
    on_output: Callable[[str], None] | None = None,
) -> Iterator[None]:
    """Run the backend's server during the block, if NODE asks for one and `starts` is true.

    If its database keeps refusing its login, another thread calls `on_failure` and stops the program. `report` receives
    messages for the operator, and `on_output` the server's log.
    """
    node = node_to_start(alias) if starts else None
    if node is None:
        yield
        return
    installed.require_platform()
    server = installed.server_command(node)
    discovery.require_table()
    if node.is_derived:
        create_derived_database()
    ports = range(node.port, min(node.port + PORTS_TRIED, 65_536))
    guard = DatabaseGuard(alias, node.name, stop=request_stop)
    with _reporting_refusal(guard), _stopping_without_login(node, on_failure) as stop, ExitStack() as stack:
        stack.enter_context(exit_on_stop_signal())
        listener = stack.enter_context(listen(node.host, ports))
        port = listener.getsockname()[1]
        environ = installed.server_environment(node, port)
        site = site_url(orbit_backends()[alias].options, alias)
        setup = _setup(node, guard, site, is_burst=is_burst)
        process = stack.enter_context(
            NodeProcess(
                server,
                environ,
                listener,
                setup,
                admit=guard.admit,
                report=report,
                on_login_refused=stop,
                on_output=on_output,
            )
        )
        guard.end_confirmation()  # A confirmation is used up now, so that the next copy needs its own.
        url = installed.http_url(installed.published_host(node), port)
        stack.enter_context(discovery.published(node, url, lambda: guard.is_current() and process.is_ready))
        stack.enter_context(_as_own_node(node, installed.local_url(node, port)))
        if node.is_derived and derived_database().vendor != "sqlite":
            _beside_outbox[alias] = process
            stack.callback(_beside_outbox.pop, alias)
        own_site = f"{node.url or url}/admin/ (log in with a user from `manage.py orbit_server createsuperuser`)"
        link = f"{site}/ in your project" if mounted_path(alias) else own_site
        report(f"node ready on {url}; admin site: {link}")
        yield


def link_for_outbox(alias: str) -> Callable[[], socket.socket | None] | None:
    """Return `NodeProcess.open_link` if this process runs a server that can send the backend's outbox."""
    return _beside_outbox[alias].open_link if alias in _beside_outbox else None


def _setup(node: NodeOptions, guard: DatabaseGuard, site: str, *, is_burst: bool) -> dict[str, object]:
    tenant = {"application": node.application, "namespace": node.namespace, "policy": node.policy}
    return {
        "tenant": {**tenant, "tokens": node.tokens},
        "login_keys": node_keys(node),
        "site_url": site,
        "old_keys": node.old_server_secret_keys,
        # The server compares these two with its database, to find out whether that is restored or a copy.
        "last_sent": guard.last_sent(),
        "outbox": guard.outbox(),
        "burst": is_burst,
    }


def node_to_start(alias: str) -> NodeOptions | None:
    """Return the backend's NODE if it asks for an embedded server that neither this process nor its parent runs yet."""
    backend = orbit_backends().get(alias)
    if backend is None:
        return None
    node = node_options(backend.options)
    if node is None or not node.is_embedded or discovery.own_url(node):
        return None
    return node


@contextmanager
def _as_own_node(node: NodeOptions, url: str) -> Iterator[None]:
    """Make `discovery.own_url` return `url`, also in child processes."""
    os.environ[discovery.OWN_NODE_VARIABLE] = json.dumps({node.name: url})
    try:
        yield
    finally:
        del os.environ[discovery.OWN_NODE_VARIABLE]


@contextmanager
def _stopping_without_login(node: NodeOptions, on_failure: Callable[[], None]) -> Iterator[Callable[[str], None]]:
    """Yield the function to call if the database keeps refusing the server's login.

    Restarting only the server would not help, because this process would give it the same password.
    """
    name = repr(derived_database().alias) if node.is_derived else 'of NODE["DATABASE_URL"]'
    failure = ""

    def stop(reason: str) -> None:
        nonlocal failure
        if not failure:
            failure = f"the database {name} has been unusable for {REFUSED_LOGIN_SECONDS_MAX:.0f} s: {reason}"
            _log.error("Stopping, because %s.", failure)
            on_failure()
            request_stop()

    try:
        yield stop
    finally:
        if failure:
            raise OrbitError(failure)


@contextmanager
def _reporting_refusal(guard: DatabaseGuard) -> Iterator[None]:
    """Raise ConfigError after the block if the guard has refused the database. The guard only stops the worker."""
    try:
        yield
    finally:
        if guard.refusal:
            raise ConfigError(guard.refusal)
