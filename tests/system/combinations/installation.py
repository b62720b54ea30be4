"""Runs the server's views in this process, with a controlled clock, small batches and a hook between transactions.

The project has its own connection to the test database, so its transactions are separate from the server's.
"""

import io
import logging
import sys
import tempfile
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from importlib import import_module
from pathlib import Path
from unittest import mock
from urllib.parse import urlencode

import time_machine
from django.conf import settings
from django.core.cache import cache
from django.core.handlers.base import BaseHandler
from django.core.management import call_command
from django.db import connection, connections
from django.test import RequestFactory, override_settings

from orbit_sdk.client.transport import HttpTransport
from orbit_sdk.contrib.django.defining.payloads import DECLARED_TASKS
from orbit_sdk.contrib.django.server.derived import SCHEMA, DerivedDatabase
from orbit_sdk.contrib.django.server.options import node_options
from orbit_sdk.credentials import Credentials
from orbit_sdk.encoding.wire import Response
from tasks_app.databases import transactions
from tasks_app.domain.core.sweeps import sweeps
from tasks_app.domain.core.sweeps.selection import BatchSelector
from tests.support.fixtures import empty_tables
from tests.system.combinations import tenants

START = datetime(2030, 1, 1, tzinfo=UTC)
URL = "http://testserver"
PROJECT_DATABASE = "project"
LEASE_SECONDS = 600
RETENTION_DAYS = 2

# A run has one size for all of these, so that a few tasks reach the edges of batches.
BATCH_SIZES = (
    # module, constant, multiple of the size
    ("tasks_app.domain.controls.bulk_actions", "TRANSACTION_TASKS_MAX", 1),
    ("tasks_app.domain.controls.bulk_cancellation", "PAGE_TASKS_MAX", 2),
    ("tasks_app.domain.workflows.trees", "BATCH_TASKS_MAX", 1),
    ("tasks_app.domain.operators.bulk", "BATCH_MAX", 2),
    ("tasks_app.domain.core.sweeps.selection", "BATCH", 2),
    ("orbit_sdk.contract.outbox.commands", "CANCELS_MAX", 2),
    ("orbit_sdk.contract.outbox.commands", "COMMANDS_PER_ROUND", 1),
    ("orbit_sdk.contract.limits", "ENDINGS_MAX", 2),
)
# With the smallest batches, these time limits are always over, and otherwise never.
TIME_LIMITS = (
    "tasks_app.api.views.cancel_views.WORK_SECONDS",
    "tasks_app.domain.controls.relayed_cancels.WORK_SECONDS",
)
# With these values, neither the machine's speed nor chance changes a run.
STEADY_VALUES = {
    "tasks_app.domain.retention.pacing.WorkClock.seconds": lambda clock: 0.0,  # It sizes the batches of retention.
    "tasks_app.api.views.unknown_views.WORK_SECONDS": 3600,
    "tasks_app.domain.operators.bulk.STEP_SECONDS": 3600,
    "tasks_app.domain.workflows.children.HINT_BATCH_SECONDS": 0,
    "tasks_app.contract.limits.JITTER_RATIO": 0,
}


class Installation:
    """`between` is called before each transaction of the server. `on_response` can raise to lose a response."""

    def __init__(self, traveller, credentials_file):
        self._traveller = traveller
        self.credentials_file = credentials_file
        self.between = lambda: None
        self.on_response = lambda request, response: None
        self.last_logged_error = None
        self.changed = set()  # "tasks" and "outbox", if they may have changed since the history was refreshed
        self._server = BaseHandler()
        self._server.load_middleware()

    def advance(self, seconds):
        self._traveller.shift(timedelta(seconds=seconds))

    def before_transaction(self):
        self.advance(0.001)
        if not connections[PROJECT_DATABASE].in_atomic_block:  # Another actor could wait for its locks forever.
            self.between()
        self.changed.add("tasks")

    def on_project_statement(self, execute, sql, *arguments):
        if not sql.lstrip("( ").startswith("SELECT"):
            self.changed.add("outbox")
        return execute(sql, *arguments)

    def send(self, request, *, timeout):
        self.advance(0.001)
        token = request.token or self.token
        http = RequestFactory().generic(
            request.method,
            f"{request.path}?{urlencode(request.query)}",
            request.body or b"",
            content_type="application/json",
            headers={**request.headers, "Authorization": f"Bearer {token}"},
        )
        answer = self._server.get_response(http)
        response = Response(answer.status_code, {name.lower(): value for name, value in answer.items()}, answer.content)
        self.on_response(request, response)
        return response


class OutboxRouter:
    def db_for_write(self, model, **hints):
        return PROJECT_DATABASE if model._meta.app_label == "orbit_outbox" else None

    db_for_read = db_for_write


@contextmanager
def installed(*, batch_size, policy, has_node, has_tenants):
    """Yields an installation with one namespace and no tasks."""
    empty_tables("orbit_outbox")
    cache.clear()
    import_module(settings.ROOT_URLCONF)  # The API's schemas must be built with the usual limits.
    with ExitStack() as stack:
        enter = stack.enter_context
        credentials_file = Path(enter(tempfile.TemporaryDirectory())) / "credentials.json"
        enter(_project_connection())
        enter(override_settings(**_settings(credentials_file, has_tenants)))
        if has_node:
            enter(_reading_tables())
        enter(mock.patch.dict(DECLARED_TASKS, clear=True))
        enter(_small_batches(batch_size))
        for name in TIME_LIMITS:
            enter(mock.patch(name, 0 if batch_size == 1 else 3600))
        for name, value in STEADY_VALUES.items():
            enter(mock.patch(name, value))
        enter(mock.patch.object(sweeps, "_selector", BatchSelector()))
        enter(mock.patch.object(type(connection.dialect), "now_us_sql", None))  # The process's clock is used instead.
        enter(mock.patch.dict("orbit_sdk.contract.outbox.clock.NOW_US_SQL", clear=True))  # The same for the outbox.
        installation = Installation(enter(time_machine.travel(START, tick=False)), credentials_file)
        enter(mock.patch.object(HttpTransport, "send", installation.send))
        enter(mock.patch.object(transactions, "preconditions", [installation.before_transaction]))
        enter(connections[PROJECT_DATABASE].execute_wrapper(installation.on_project_statement))
        enter(_quiet_logs(installation))
        installation.token = _bootstrap(credentials_file, policy)
        yield installation


def _settings(credentials_file, has_tenants):
    options = {"URL": URL, "CREDENTIALS_FILE": str(credentials_file)}
    if has_tenants:
        options |= tenants.BACKEND_OPTIONS
    periods = ("retain_succeeded_days", "retain_tasks_days", "retain_dead_letters_days")
    return {
        "TASKS": {"default": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend", "QUEUES": [], "OPTIONS": options}},
        "DATABASE_ROUTERS": [OutboxRouter()],
        "ALLOWED_HOSTS": ["testserver"],
        "ORBIT": replace(
            settings.ORBIT,
            lease_ms=LEASE_SECONDS * 1000,
            batch_budget_ms=3_600_000,
            **dict.fromkeys(periods, RETENTION_DAYS),
        ),
    }


def _bootstrap(credentials_file, policy):
    call_command(
        *("orbit_bootstrap", "--application", "shop", "--namespace", "test", "--environment", "test"),
        *("--policy", policy, "--worker-access", "--output", str(credentials_file)),
        stdout=io.StringIO(),
    )
    return Credentials.from_file(credentials_file, url=URL).token


@contextmanager
def _project_connection():
    """Adds a connection with Django's own database backend."""
    own = {**connection.settings_dict, "ENGINE": f"django.db.backends.{connection.vendor}", "OPTIONS": {}}
    if connection.vendor == "postgresql":
        own["OPTIONS"] = {"options": f"-c search_path={SCHEMA}"}
    with mock.patch.dict(connections.settings, {PROJECT_DATABASE: own}):
        try:
            yield
        finally:
            connections[PROJECT_DATABASE].close()
            del connections[PROJECT_DATABASE]


@contextmanager
def _reading_tables():
    """Lets the project read Orbit's tables instead of asking the server, as it does with `NODE`."""
    node = node_options({"NODE": {"APPLICATION": "shop", "NAMESPACE": "test"}})
    place = SCHEMA if connection.vendor == "postgresql" else connection.settings_dict["NAME"]
    database = DerivedDatabase(PROJECT_DATABASE, connection.vendor, place)
    with (
        mock.patch("orbit_sdk.contrib.django.backend.node_options", lambda options: node),
        mock.patch("orbit_sdk.contrib.django.results.stored_tasks.derived_database", lambda: database),
    ):
        yield


@contextmanager
def _small_batches(size):
    usual = {name: getattr(import_module(path), name) for path, name, _ in BATCH_SIZES}
    small = {name: size * multiple for _, name, multiple in BATCH_SIZES}
    _replace_constants(usual, small)
    try:
        yield
    finally:
        _replace_constants(small, usual)


def _replace_constants(old, new):
    """Also changes the copies in modules that import a constant, even if they were loaded during a run."""
    for module_name, module in list(sys.modules.items()):
        if module_name.startswith(("tasks_app.", "orbit_sdk.")):
            for name in old.keys() & vars(module).keys():
                if getattr(module, name) == old[name]:
                    setattr(module, name, new[name])


@contextmanager
def _quiet_logs(installation):
    """Tasks fail on purpose. The last logged exception is kept, because it explains a response with status 500."""

    def keep_error(logger, record):
        if record.levelno >= logging.ERROR:
            installation.last_logged_error = sys.exception() or installation.last_logged_error

    with mock.patch.object(logging.Logger, "handle", keep_error):
        yield
