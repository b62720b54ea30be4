"""Finds a project's credentials: in the backend's OPTIONS, the environment, or with DEBUG the development server.

A backend *is configured* if OPTIONS or the environment name a server. These functions concern the development server:

- `environment_names_development_node`: ORBIT_CREDENTIALS_FILE is the path of its credentials.
- `uses_development_node`: the backend's tasks go to it, whichever process runs it.
- `needs_development_node`: no other server is named, and no parent process has started it.
- `is_development_node`: it wrote the credentials that were loaded.
"""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from django.conf import settings

from orbit_sdk.contrib.django.server.installed import local_url
from orbit_sdk.contrib.django.server.options import (
    DEFAULT_PORT,
    NodeOptions,
    advice_to_start,
    node_options,
    project_folder,
)
from orbit_sdk.credentials import FILE_VARIABLE, TOKEN_VARIABLE, URL_VARIABLE, Credentials
from orbit_sdk.encoding.redaction import Secret
from orbit_sdk.errors import ConfigError
lazy from orbit_sdk.client.blocking import OrbitClient
lazy from orbit_sdk.client.queue_names import make_missing_queues
lazy from orbit_sdk.contrib.django.server.discovery import NodeTransport, known_url, node_urls

FOLDER = ".orbit"
SECRET_KEY_FILE = "secret-key"  # noqa: S105 (the name of a file in FOLDER)
DATABASE_FILE = "orbit.sqlite3"


def development_folder() -> Path:
    return project_folder() / FOLDER


def development_credentials() -> Path:
    return development_folder() / "credentials.json"


def shared_outbox_marker() -> Path:
    """Return the path of the file which records that a deployed server uses the same outbox as this machine."""
    return development_folder() / "shared-outbox"


def uses_development_node(options: Mapping[str, Any]) -> bool:
    is_chosen_by_environment = environment_names_development_node() or (settings.DEBUG and not _is_in_environment())
    return is_chosen_by_environment and not is_in_options(options)


def has_development_entries(options: Mapping[str, Any]) -> bool:
    """Whether new entries get a destination that only the development server takes.

    That keeps a developer's tasks apart from those of a deployment in the same outbox (see `guards.py`).
    """
    return settings.DEBUG and uses_development_node(options) and shared_outbox_marker().exists()


def is_configured(options: Mapping[str, Any]) -> bool:
    return _is_in_environment() or is_in_options(options)


def _is_in_environment() -> bool:
    return any(os.environ.get(name, "").strip() for name in (FILE_VARIABLE, TOKEN_VARIABLE))


def is_in_options(options: Mapping[str, Any]) -> bool:
    has_client_or_node = "CLIENT" in options or options.get("NODE") is not None
    return has_client_or_node or bool(options.get("URL") or options.get("CREDENTIALS_FILE"))


def needs_development_node(options: Mapping[str, Any]) -> bool:
    """Whether the development server must be started. `manage.py orbit` checks DEBUG itself.

    ORBIT_CREDENTIALS_FILE can name that server in two cases. A shell that is set up for the `orbit` command sets only
    that variable, and the server is needed. `manage.py orbit` also sets the URL for its own worker, which must not
    start a second server.
    """
    if not is_configured(options):
        return True
    if is_in_options(options) or os.environ.get(URL_VARIABLE, "").strip():
        return False
    # The development server creates its secret key before its credentials. Without the key, the file is the user's own.
    is_users_file = development_credentials().exists() and not (development_folder() / SECRET_KEY_FILE).exists()
    return environment_names_development_node() and not is_users_file


def environment_names_development_node() -> bool:
    path = os.environ.get(FILE_VARIABLE, "").strip()
    return bool(path) and Path(path).resolve() == development_credentials().resolve()


def is_development_node(credentials: Credentials) -> bool:
    # A project may keep a file of its own at the development server's path.
    is_at_that_path = credentials.path is not None and credentials.path.resolve() == development_credentials().resolve()
    return is_at_that_path and (development_folder() / SECRET_KEY_FILE).exists()


def create_client(options: Mapping[str, Any]) -> OrbitClient:
    """Create a client without any query or request. With NODE, each request finds a server."""
    node = node_options(options)
    if node is None:
        return OrbitClient.from_credentials(find_credentials(options))
    client = OrbitClient.from_credentials(configured_credentials(node), transport=NodeTransport(node))
    make_missing_queues(client)
    return client


def configured_credentials(node: NodeOptions) -> Credentials:
    """Return the credentials with the URL that is known without a query. The server may have taken another port."""
    return node.credentials(known_url(node) or local_url(node, node.port or DEFAULT_PORT))


def find_credentials(options: Mapping[str, Any]) -> Credentials:
    """Return the backend's credentials. With NODE, they name a running server, or ConnectionLost is raised."""
    node = node_options(options)
    if node is not None:
        return node.credentials(node_urls(node)[0])
    if "CLIENT" in options:
        client_credentials: Credentials = options["CLIENT"].credentials
        return client_credentials
    url = options.get("URL") or os.environ.get(URL_VARIABLE)
    if options.get("CREDENTIALS_FILE"):
        return Credentials.from_file(options["CREDENTIALS_FILE"], url=url)
    if is_configured(options):
        variables = {name: Secret(os.environ.get(name, "")) for name in (FILE_VARIABLE, TOKEN_VARIABLE)}
        return Credentials.from_env({**variables, URL_VARIABLE: url or ""})
    path = development_credentials()
    if settings.DEBUG and path.exists():
        return Credentials.from_file(path)
    advice = f"{advice_to_start()}, or " if settings.DEBUG else ""
    raise ConfigError(
        f"no Orbit server is configured: {advice}set NODE, or URL and CREDENTIALS_FILE, in the OPTIONS of TASKS, "
        f"or {URL_VARIABLE} and {FILE_VARIABLE} in the environment"
    )
