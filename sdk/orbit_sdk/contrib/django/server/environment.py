"""Decides what the server's processes inherit from the project's environment."""

import os
from pathlib import Path

from orbit_sdk.encoding.redaction import Secret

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
    """Return the environment for a server with its own virtual environment."""
    return {name: value for name, value in inherited_environment().items() if name not in _IMPORT_VARIABLES}


def installer_environment() -> dict[str, str]:
    """Return the environment for pip, which would skip any dependency that it finds on PYTHONPATH."""
    return {name: value for name, value in isolated_environment().items() if name not in _PIP_VARIABLES}


def _is_for_project(folder: Path) -> bool:
    # Heroku and some launchers add the project's own folder, whose modules could shadow the server's.
    if any(folder.match(agent) for agent in _AGENT_FOLDERS):
        return True
    is_needed = any(os.path.exists(folder / name) for name in ("orbit_project", "sitecustomize.py"))
    return os.path.exists(folder / "manage.py") and not is_needed
