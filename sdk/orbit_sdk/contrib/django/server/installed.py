"""Builds the commands and the environment that run the server for NODE.

The server is a Django project with its own settings, so it always runs in another process.
"""

import importlib.metadata
import importlib.util
import ipaddress
import os
import re
import socket
import subprocess
import sys
from pathlib import Path
from urllib.parse import urlsplit

from orbit_sdk.contract.publication import is_published
from orbit_sdk.contract.version import VERSION
from orbit_sdk.contrib.django.server.derived import derived_url
from orbit_sdk.contrib.django.server.options import NodeOptions
from orbit_sdk.encoding.redaction import Secret
from orbit_sdk.errors import ConfigError

# With -P, modules in the project's folder cannot shadow the server's dependencies.
_SERVER = ("-P", "-m", "orbit_project.command")
_VALIDATOR = ("-P", "-m", "orbit_project.config")
_LIBRARY_CHECK = ("-P", "-c", "import orbit_project.serving.sockets.library_hooks as hooks; hooks.require_hooks()")
_LOOPBACK_HOSTS = ("127.0.0.1", "localhost", "[::1]")
# The loopback address of each wildcard.
_WILDCARD_ADDRESSES = {"0.0.0.0": "127.0.0.1", "::": "::1"}  # noqa: S104 (nothing is bound here)

# With these, the server would load the project's settings, or write among the project's metrics.
_PROJECT_VARIABLES = ("DJANGO_SETTINGS_MODULE", "PROMETHEUS_MULTIPROC_DIR")
# The `sitecustomize` module of these launchers patches or configures Django before the server has named its settings.
_AGENT_FOLDERS = ("opentelemetry/instrumentation/auto_instrumentation", "ddtrace/bootstrap", "newrelic/bootstrap")
_IMPORT_VARIABLES = ("PYTHONPATH", "PYTHONHOME")
# With these, pip would apply the project's pins to the server, or install it among the project's packages.
_PIP_VARIABLES = (
    "PIP_CONSTRAINT",
    "PIP_REQUIREMENT",
    "PIP_NO_DEPS",
    "PIP_USER",
    "PIP_TARGET",
    "PIP_PREFIX",
    "PIP_PYTHON",
)


class ServerNotInstalled(ConfigError):
    """The Python environment that must run the server does not contain it."""


def require_platform() -> None:
    if sys.platform == "win32":
        raise ServerNotInstalled("a node does not run on Windows; use WSL 2 or a container")


def server_command(node: NodeOptions) -> list[str]:
    return [_python(node), *_SERVER]


def server_version(python: Path) -> str:
    command, environ = [str(python), *_SERVER, "--version"], isolated_environment()
    try:
        process = subprocess.run(command, env=environ, input="", capture_output=True, text=True, check=False)  # noqa: S603
    except OSError as error:
        reason = error.strerror
    else:
        if process.returncode == 0 and re.fullmatch(r"\d\S+\n", process.stdout):
            return process.stdout.strip()
        reason = process.stderr.strip().rpartition("\n")[2] or "it printed no version"
    raise ServerNotInstalled(
        f'NODE["PYTHON"] is {python}, which cannot run Orbit\'s server ({reason}). Run `manage.py orbit_install`'
    )


def server_environment(node: NodeOptions, port: int) -> dict[str, str]:
    hosts = [node.host, published_host(node), urlsplit(node.url).hostname]
    own_hosts = [_bracketed(host) for host in hosts if host and host not in _WILDCARD_ADDRESSES]
    return {
        "ORBIT_LOG_LEVEL": "WARNING",  # INFO logs every request, which would bury the worker's log.
        **_python_environment(node),
        **node.server_settings,
        "ORBIT_DEBUG": "0",
        "ORBIT_DATABASE_URL": node.database_url or derived_url(),
        "ORBIT_SECRET_KEY": node.server_secret_key,
        "ORBIT_HTTP_ADDR": f"{_bracketed(node.host)}:{port}",
        "ORBIT_ALLOWED_HOSTS": ",".join(dict.fromkeys([*_LOOPBACK_HOSTS, *own_hosts, *node.allowed_hosts])),
    }


def invalid_settings(node: NodeOptions) -> list[str]:
    """Run the server's check of its settings, and return the lines of its complaint, if any."""
    environ = server_environment(node, node.port)
    command = [_python(node), *_VALIDATOR]
    process = subprocess.run(command, env=environ, capture_output=True, text=True, check=False)  # noqa: S603
    return process.stderr.splitlines() if process.returncode else []


def library_problem(node: NodeOptions) -> str | None:
    """Return why the installed Twisted, Autobahn or Daphne is unusable, if so."""
    command, environ = [_python(node), *_LIBRARY_CHECK], _python_environment(node)
    process = subprocess.run(command, env=environ, capture_output=True, text=True, check=False)  # noqa: S603
    if process.returncode == 0:
        return None
    return process.stderr.strip().rpartition("\n")[2] or f"Importing them ended with status {process.returncode}."


def local_url(node: NodeOptions, port: int) -> str:
    return http_url(_WILDCARD_ADDRESSES.get(node.host, node.host), port)


def published_host(node: NodeOptions) -> str:
    """Return the host by which others reach this server."""
    if node.host not in _WILDCARD_ADDRESSES:
        return node.host
    name = socket.gethostname()
    family = socket.AF_INET6 if ":" in node.host else socket.AF_INET
    try:
        addresses = [ipaddress.ip_address(sockaddr[0]) for *_, sockaddr in socket.getaddrinfo(name, None, family)]
    except socket.gaierror, UnicodeError:  # A container's name can be too long for DNS.
        return name
    # Debian maps the host name to a loopback address. Other machines may still be able to resolve the name.
    for address in addresses:
        if not address.is_loopback and not address.is_link_local:
            return str(address)
    return name


def http_url(host: str, port: int) -> str:
    return f"http://{_bracketed(host)}:{port}"


def _bracketed(host: str) -> str:
    return f"[{host}]" if ":" in host else host


def _python(node: NodeOptions) -> str:
    if node.python is None:
        return sys.executable
    server_version(node.python)  # raises if the server is missing
    # `orbit_install` switches the link `bin`. Resolve it, so that a running server keeps its own installation.
    return str(node.python.parent.resolve() / node.python.name)


def _python_environment(node: NodeOptions) -> dict[str, str]:
    if node.python:
        return isolated_environment()
    return inherited_environment() | _import_path()


def _import_path() -> dict[str, str]:
    """Return the PYTHONPATH that the server needs, if any. Raises ServerNotInstalled if it cannot be found."""
    # A server that is not installed is found if this virtual environment is directly inside a checkout of Orbit.
    if importlib.util.find_spec("orbit_project") is not None:
        return {}
    checkout = Path(sys.prefix).parent
    if not (checkout / "orbit_project" / "command.py").is_file():
        advice = (
            f"Install orbit-server=={VERSION}"
            if is_published()
            else "It is not on a package index. Install it from the same git URL, wheels or checkout as the SDK"
        )
        raise ServerNotInstalled(
            f"NODE needs the package orbit-server in this Python environment. {advice}, "
            "with the extra [mysql] for MariaDB or MySQL. "
            'To keep it in an environment of its own, set NODE["PYTHON"] and run `manage.py orbit_install`'
        )
    return {"PYTHONPATH": os.pathsep.join(filter(None, [str(checkout), inherited_environment().get("PYTHONPATH")]))}


def inherited_environment() -> dict[str, str]:
    """Return this process's environment, without what would mix the project with the server.

    Each value is a `Secret`, so that error reports do not show it.
    """
    environ: dict[str, str] = {
        name: Secret(value) for name, value in os.environ.items() if name not in _PROJECT_VARIABLES
    }
    folders = environ.pop("PYTHONPATH", "").split(os.pathsep)
    shared = [folder for folder in folders if folder and not _is_for_project(Path(folder))]
    if shared:
        environ["PYTHONPATH"] = os.pathsep.join(shared)
    traces_protocol = environ.get("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL") or environ.get("OTEL_EXPORTER_OTLP_PROTOCOL")
    if traces_protocol == "grpc":
        environ["OTEL_TRACES_EXPORTER"] = "none"  # The server exports over HTTP, which that endpoint does not speak.
    return environ


def isolated_environment() -> dict[str, str]:
    """Return the environment for a server that has its own Python, and must not import the project's packages."""
    return {name: value for name, value in inherited_environment().items() if name not in _IMPORT_VARIABLES}


def installer_environment() -> dict[str, str]:
    """Return the environment for pip, which would skip any dependency that it finds on PYTHONPATH."""
    return {name: value for name, value in isolated_environment().items() if name not in _PIP_VARIABLES}


def _is_for_project(folder: Path) -> bool:
    """Whether a folder on PYTHONPATH must be kept from the server."""
    if any(folder.match(agent) for agent in _AGENT_FOLDERS):
        return True
    # Heroku and some launchers add the project's own folder, whose modules could shadow the server's.
    # It stays if it has the server's own code, or a `sitecustomize` module.
    is_needed = any(os.path.exists(folder / name) for name in ("orbit_project", "sitecustomize.py"))
    return os.path.exists(folder / "manage.py") and not is_needed
