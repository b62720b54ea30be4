"""Finds a Django project's Orbit server: in TASKS, in the environment, or the development node."""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from django.conf import settings

from orbit_sdk.credentials import FILE_VARIABLE, TOKEN_VARIABLE, URL_VARIABLE, Credentials
from orbit_sdk.errors import ConfigError

FOLDER = ".orbit"  # in the project; holds the development node's database, credential and log


def development_folder() -> Path:
    return Path(getattr(settings, "BASE_DIR", None) or Path.cwd()) / FOLDER


def development_credentials() -> Path:
    return development_folder() / "credentials.json"


def is_configured(options: Mapping[str, Any]) -> bool:
    """Whether the options or the environment configure a server, so that no development node is needed."""
    in_environment = any(os.environ.get(name, "").strip() for name in (FILE_VARIABLE, TOKEN_VARIABLE))
    return "CLIENT" in options or bool(options.get("URL") or options.get("CREDENTIALS_FILE") or in_environment)


def find_credentials(options: Mapping[str, Any]) -> Credentials:
    """Read credentials from OPTIONS, the environment or the development node, in that order. Raises ConfigError."""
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
