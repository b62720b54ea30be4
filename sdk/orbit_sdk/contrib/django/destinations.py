"""Decides which relay sends an outbox entry when several `TASKS` aliases share the outbox table.

The main alias is "default", or the first OrbitBackend if "default" is another kind of backend. Aliases whose OPTIONS
name the same connection have the same destination.
"""

from abc import ABC, abstractmethod
from contextlib import suppress
from typing import Any

from django.apps import apps
from django.conf import settings

from orbit_sdk.client import in_memory
from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.errors import ConfigError
from orbit_sdk.states import Policy
from orbit_sdk.tasks.reading import TaskReader

MAIN = ""  # the destination of the main alias, of App tasks and of `outbox.submit`
DEVELOPMENT = ":development"  # follows the destination if the development server shares the outbox with another


class SendsToOrbit(ABC):
    """The settings of a `TASKS` alias and its connection to Orbit. `OrbitBackend` implements and documents it.

    It says nothing about tasks or results, so that a project without a tasks library can use the outbox.
    """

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
    def _has_development_entries(self) -> bool: ...


def orbit_backends() -> dict[str, SendsToOrbit]:
    """The project's OrbitBackends by alias, with the main one first."""
    if not getattr(settings, "TASKS", None):
        return {}  # A project that only uses the outbox needs no tasks library.
    from orbit_sdk.contrib.django.compat import task_backends

    aliases = sorted(settings.TASKS, key=lambda alias: alias != "default")
    backends: dict[str, object] = {alias: task_backends[alias] for alias in aliases}
    return {alias: one for alias, one in backends.items() if isinstance(one, SendsToOrbit)}


def main_backend() -> SendsToOrbit | None:
    backends = orbit_backends() if _is_tasks_setting(getattr(settings, "TASKS", None)) else {}
    return next(iter(backends.values()), None)


def destination_of(alias: str | None) -> str:
    """The value of `OutboxEntry.destination` for the tasks of an alias. None means the main alias."""
    if alias is None and not (settings.DEBUG and _is_tasks_setting(getattr(settings, "TASKS", None))):
        return MAIN
    backends = orbit_backends()
    backend = next(iter(backends.values()), None) if alias is None else backends.get(alias)
    suffix = DEVELOPMENT if backend is not None and backend._has_development_entries() else ""
    return _first_alike(alias, backends) + suffix


def alias_in(destination: str) -> str:
    """The alias that a destination names, or MAIN."""
    return destination.removesuffix(DEVELOPMENT)


def _first_alike(alias: str | None, backends: dict[str, SendsToOrbit]) -> str:
    if alias is None:
        return MAIN
    connections = {name: _connection(backend.options) for name, backend in backends.items()}
    if alias not in connections:
        return alias if connections else MAIN  # a backend that was built without the TASKS setting
    first_alike = next(name for name in connections if connections[name] == connections[alias])
    return MAIN if first_alike == next(iter(connections)) else first_alike


def policy_of(destination: str) -> Policy | None:
    """The policy of the destination's namespace, if this process knows it. Makes no request."""
    backends, alias = orbit_backends(), alias_in(destination)
    backend = next(iter(backends.values()), None) if alias == MAIN else backends.get(alias)
    return None if backend is None else backend.known_policy()


def main_policy() -> Policy | None:
    """The policy that Orbit applies to the main alias. Credentials know it better than POLICY. Makes no request."""
    main = next(iter(orbit_backends().values()), None)
    if main is None:
        return None if in_memory.orbit is None else in_memory.orbit.credentials.policy
    with suppress(ConfigError):  # A web process does not need credentials.
        if policy := main.client.credentials.policy:
            return policy
    return Policy.__members__.get(str(main.options.get("POLICY")).strip().upper())


def policy_in_settings() -> Policy | None:
    """The main backend's POLICY option, if it is set. Unlike `policy_of`, this never reads a credentials file."""
    if not apps.is_installed("orbit_sdk.contrib.django"):
        return None  # The project may have no tasks library, and use the name TASKS for something else.
    main = next(iter(orbit_backends().values()), None)
    return main.policy if main is not None and main.options.get("POLICY") else None


def _is_tasks_setting(value: object) -> bool:
    """A project that only uses the outbox may use the name TASKS for something else."""
    return isinstance(value, dict) and all(isinstance(one, dict) and "BACKEND" in one for one in value.values())


def _connection(options: dict[str, Any]) -> tuple[object, ...]:
    url, file = str(options.get("URL") or ""), str(options.get("CREDENTIALS_FILE") or "")
    return options.get("CLIENT"), options.get("NODE"), url, file
