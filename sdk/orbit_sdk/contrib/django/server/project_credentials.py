"""Finds credentials in a Django project's settings, for `Credentials.from_env()` and `manage.py orbit_cli`."""

from collections.abc import Mapping
from typing import Any

from django.conf import settings

from orbit_sdk.client.discovered import DiscoveredCredentials
from orbit_sdk.contrib.django.server.connection import configured_credentials, find_credentials, is_in_options
from orbit_sdk.contrib.django.server.discovery import ProjectNodes
from orbit_sdk.contrib.django.server.options import node_options
from orbit_sdk.contrib.django.sharing.destinations import main_backend
from orbit_sdk.credentials import Credentials


def main_credentials() -> Credentials | None:
    """Return the main backend's credentials, or None if the settings name no server."""
    backend = main_backend()
    # With DEBUG, a backend whose OPTIONS name no server can still use the development server.
    if backend is None or not (is_in_options(backend.options) or settings.DEBUG):
        return None
    return project_credentials(backend.options)


def project_credentials(options: Mapping[str, Any]) -> Credentials:
    """Return the credentials for a backend's OPTIONS.

    This makes no query or request, so it works during an import and in a coroutine.
    """
    node = node_options(options)
    if node is None:
        return find_credentials(options)
    # Without a query for the running servers, the URL is only a guess. A client asks `nodes` for them later.
    return DiscoveredCredentials(**vars(configured_credentials(node)), nodes=ProjectNodes(node))
