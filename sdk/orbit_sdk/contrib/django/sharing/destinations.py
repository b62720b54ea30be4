"""Looks up the backends in `TASKS`: which relay sends their outbox rows, and their namespaces' priority policies.

Aliases with the same CLIENT, NODE, URL and CREDENTIALS_FILE share a destination: the first of those aliases.

The layers below `backend` may not import it, so they know a backend as `SendsToOrbit`.
"""

from abc import ABC, abstractmethod
from contextlib import suppress
from typing import Any

from django.apps import apps
from django.conf import settings
from django.tasks import task_backends

from orbit_sdk.client import in_memory
from orbit_sdk.errors import ConfigError
from orbit_sdk.states import Policy
lazy from orbit_sdk.client.blocking import OrbitClient
lazy from orbit_sdk.tasks.reading import TaskReader

MAIN = ""  # the destination of the main alias, of App tasks and of `outbox.submit`
# If Orbit's development server shares an outbox with another Orbit server, neither may take the other's entries. The
# development server's destinations then get this suffix (see `server/guards.py`).
DEVELOPMENT = ":development"


class SendsToOrbit(ABC):
    """The settings of a `TASKS` alias and its connection to Orbit. `OrbitBackend` implements and documents it."""

    alias: str
    queues: set[str]
    options: dict[str, Any]

    @property
    @abstractmethod
    def uses_outbox(self) -> bool: ...

    @property
    @abstractmethod
    def client(self) -> OrbitClient: ...

    @property
    @abstractmethod
    def reader(self) -> TaskReader: ...

    @property
    @abstractmethod
    def policy(self) -> Policy: ...

    @abstractmethod
    def known_policy(self) -> Policy | None: ...

    @abstractmethod
    def submit_seconds(self) -> float: ...

    @abstractmethod
    def _has_development_entries(self) -> bool: ...  # whether its destination has the suffix DEVELOPMENT


def orbit_backends() -> dict[str, SendsToOrbit]:
    aliases = sorted(settings.TASKS, key=lambda alias: alias != "default")
    backends: dict[str, object] = {alias: task_backends[alias] for alias in aliases}
    return {alias: backend for alias, backend in backends.items() if isinstance(backend, SendsToOrbit)}


def main_backend() -> SendsToOrbit | None:
    backends = orbit_backends() if _is_tasks_setting(getattr(settings, "TASKS", None)) else {}
    return next(iter(backends.values()), None)


def backend_of(destination: str) -> SendsToOrbit | None:
    alias = alias_in(destination)
    return main_backend() if alias == MAIN else orbit_backends().get(alias)


def destination_of(alias: str | None) -> str:
    """Return the destination of the alias's rows. None means the main alias."""
    configured = getattr(settings, "TASKS", ())
    is_main = alias is None or list(configured) == [alias]
    # Only a development server adds a suffix, and it runs only with DEBUG. Otherwise the backends need not be loaded.
    if is_main and not (settings.DEBUG and _is_tasks_setting(configured)):
        return MAIN
    backends = orbit_backends()
    backend = next(iter(backends.values()), None) if alias is None else backends.get(alias)
    suffix = DEVELOPMENT if backend is not None and backend._has_development_entries() else ""
    return _first_with_same_connection(alias, backends) + suffix


def alias_in(destination: str) -> str:
    return destination.removesuffix(DEVELOPMENT)


def _first_with_same_connection(alias: str | None, backends: dict[str, SendsToOrbit]) -> str:
    if alias is None:
        return MAIN
    connections = {name: _connection(backend.options) for name, backend in backends.items()}
    if alias not in connections:
        # The backend was created in code. If TASKS has an OrbitBackend, MAIN belongs to that one's relay.
        return alias if connections else MAIN
    first = next(name for name in connections if connections[name] == connections[alias])
    main_alias = next(iter(connections))
    return MAIN if first == main_alias else first


def policy_of(destination: str) -> Policy | None:
    """Return the policy that the backend gives its calls: POLICY, or else that of its credentials."""
    backend = backend_of(destination)
    return None if backend is None else backend.known_policy()


def main_policy() -> Policy | None:
    """Return the policy against which a call's own priority is validated, without a request.

    The credentials come before POLICY here, because they say what the server will accept.
    """
    main = main_backend()
    if main is None:
        return None if in_memory.orbit is None else in_memory.orbit.credentials.policy
    with suppress(ConfigError):  # A web process does not need credentials.
        policy = main.client.credentials.policy
        if policy:
            return policy
    return Policy.__members__.get(str(main.options.get("POLICY")).strip().upper())


def policy_in_settings() -> Policy | None:
    """Return the main backend's POLICY option, for a test's in-memory Orbit. This reads no credentials file."""
    if not apps.is_installed("orbit_sdk.contrib.django"):
        return None  # The project may use the name TASKS for something else.
    main = main_backend()
    return main.policy if main is not None and main.options.get("POLICY") else None


def _is_tasks_setting(value: object) -> bool:
    """Whether the value has the form of Django's TASKS. A project with only the outbox may use that name otherwise."""
    if not isinstance(value, dict):
        return False
    return all(isinstance(backend, dict) and "BACKEND" in backend for backend in value.values())


def _connection(options: dict[str, Any]) -> tuple[object, ...]:
    url, file = str(options.get("URL") or ""), str(options.get("CREDENTIALS_FILE") or "")
    return options.get("CLIENT"), options.get("NODE"), url, file
