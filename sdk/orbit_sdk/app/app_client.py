"""Chooses the client of an App. The first of these that applies is used:

1. Inside the test helper `orbit_in_memory`, the in-memory client.
2. The client or credentials that the App was given in code, or else the credentials in the environment.
3. With `Config(outbox=True)`, the client of the Django project in which the App runs.
4. Otherwise a new client, with the credentials of that Django project.
"""

import os
import threading

from orbit_sdk.app.config import Config
from orbit_sdk.client import in_memory
from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.client.queue_names import with_queue_lookup
from orbit_sdk.credentials import FILE_VARIABLE, TOKEN_VARIABLE, Credentials
from orbit_sdk.worker.project_parts import project_part


class AppClient:
    """The part of an App that reaches Orbit."""

    def __init__(self, config: Config, client: OrbitClient | None) -> None:
        self.config = config
        self._client = client
        self._has_given_client = client is not None
        self._uses_project = False  # whether `_client` was created with a Django project's credentials
        self._locks: dict[int, threading.Lock] = {}  # by process ID

    @property
    def _lock(self) -> threading.Lock:
        """This process's lock. A forked child could never acquire a lock that another thread held during the fork."""
        return self._locks.setdefault(os.getpid(), threading.Lock())

    @property
    def credentials(self) -> Credentials:
        """The credentials from the configuration or, by default, the environment. Raises ConfigError."""
        return (in_memory.orbit or self._own_client()).credentials

    @property
    def client(self) -> OrbitClient:
        """The app's client, created on first use. Inside `orbit_in_memory`, this is the in-memory client."""
        if in_memory.orbit is not None:
            return in_memory.orbit
        if not self._has_own_credentials and (project_client := self._project_client()):
            return project_client
        return self._own_client()

    def _project_client(self) -> OrbitClient | None:
        outbox = project_part("outbox") if self.config.outbox else None
        client: OrbitClient | None = None if outbox is None else outbox.project_client()
        return client

    def _own_client(self) -> OrbitClient:
        with self._lock:
            if self._client is None:
                self._uses_project = not self._has_own_credentials
                credentials = self.config.credentials or Credentials.from_env()
                self._client = OrbitClient.from_credentials(with_queue_lookup(credentials))
            return self._client

    @property
    def _has_own_credentials(self) -> bool:
        """Whether the App's credentials come from code or from the environment, and not from a Django project."""
        in_environment = any(os.environ.get(name, "").strip() for name in (FILE_VARIABLE, TOKEN_VARIABLE))
        was_built_with_own = self._client is not None and not self._uses_project
        return self.has_own_client or in_environment or was_built_with_own

    @property
    def has_own_client(self) -> bool:
        """Whether the App was given a client or credentials in code."""
        return self.config.credentials is not None or self._has_given_client

    def close(self) -> None:
        """Close the client."""
        with self._lock:
            client, self._client = self._client, None
            self._has_given_client = False
        if client is not None:
            client.close()
