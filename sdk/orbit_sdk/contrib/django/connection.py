"""Finds the Orbit of a Django project: that of TASKS, of the environment, or the one that `manage.py orbit` made."""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from django.conf import settings

from orbit_sdk.credentials import FILE_VARIABLE, TOKEN_VARIABLE, URL_VARIABLE, Credentials
from orbit_sdk.errors import ConfigError

FOLDER = ".orbit"  # of the project: the database, credential and log of the node for development


def development_folder() -> Path:
    return Path(getattr(settings, "BASE_DIR", None) or Path.cwd()) / FOLDER


def development_credentials() -> Path:
    return development_folder() / "credentials.json"


def is_configured(options: Mapping[str, Any]) -> bool:
    """Whether the options or the environment name an Orbit, so that `manage.py orbit` needs no node of its own."""
    in_environment = any(os.environ.get(name, "").strip() for name in (FILE_VARIABLE, TOKEN_VARIABLE))
    return "CLIENT" in options or bool(options.get("URL") or options.get("CREDENTIALS_FILE") or in_environment)


def find_credentials(options: Mapping[str, Any]) -> Credentials:
    """Those of the OPTIONS of a `TASKS` backend, else of the environment, else of development. Raises ConfigError."""
    if "CLIENT" in options:
        given: Credentials = options["CLIENT"].credentials
        return given
    url = options.get("URL") or os.environ.get(URL_VARIABLE)
    if options.get("CREDENTIALS_FILE"):
        return Credentials.from_file(options["CREDENTIALS_FILE"], url=url)
    if is_configured(options):
        return Credentials.from_env({**os.environ, **({URL_VARIABLE: url} if url else {})})
    path = development_credentials()
    if settings.DEBUG and path.exists():
        return Credentials.from_file(path)
    started = "start `manage.py orbit`, or " if settings.DEBUG else ""
    raise ConfigError(
        f"no Orbit server is configured: {started}set URL and CREDENTIALS_FILE in the OPTIONS of TASKS, "
        f"or {URL_VARIABLE} and {FILE_VARIABLE} in the environment"
    )
