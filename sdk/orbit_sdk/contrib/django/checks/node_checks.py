"""Checks `OPTIONS["NODE"]` for `manage.py check`."""

import sys
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from django.conf import settings
from django.core.checks import CheckMessage, Error, Tags, Warning, register

from orbit_sdk.contract.version import VERSION
from orbit_sdk.contrib.django.server.derived import DatabaseInMemory
from orbit_sdk.contrib.django.server.installed import (
    ServerNotInstalled,
    invalid_settings,
    library_problem,
    require_platform,
    server_version,
)
from orbit_sdk.contrib.django.server.options import WEAK_KEY, NodeOptions, node_options
from orbit_sdk.contrib.django.sharing.destinations import orbit_backends
from orbit_sdk.errors import ConfigError
lazy from orbit_sdk.contrib.django.server.discovery import own_url


@register
def check_nodes(app_configs: Any, **kwargs: Any) -> Iterator[CheckMessage]:
    first_by_name: dict[str, tuple[str, NodeOptions]] = {}
    for alias, backend in orbit_backends().items():
        place = f"TASKS[{alias!r}]"
        try:
            node = node_options(backend.options)
        except ConfigError as error:
            yield Error(f"{place}: {error}", id="orbit_sdk.E020")
            continue
        if node is None:
            continue
        first_place, first = first_by_name.setdefault(node.name, (place, node))
        if first != node:
            problem = f'NODE differs from that of {first_place}, so it needs its own NODE["NAMESPACE"]'
            yield Error(f"{place}: {problem}", id="orbit_sdk.E020")
        if node.has_weak_key and not _is_development():
            yield Warning(f"{place}: {WEAK_KEY}", id="orbit_sdk.W020")
        # A server that this process or its parent runs has been checked already.
        if node.is_embedded and not own_url(node):
            yield from _check_server(place, node)


@register(Tags.compatibility, deploy=True)
def check_server_libraries(app_configs: Any, **kwargs: Any) -> Iterator[CheckMessage]:
    # This runs only with `--deploy`, because importing the server's libraries would delay every command.
    for alias, backend in orbit_backends().items():
        with suppress(ConfigError):  # `check_nodes` reports these errors, and a version mismatch.
            require_platform()
            node = node_options(backend.options)
            if node is None or not node.is_embedded or _version_of(node) != VERSION:
                continue
            problem = library_problem(node)
            if problem:
                message = f"TASKS[{alias!r}]: the server cannot start with the installed libraries. {problem}"
                yield Warning(message, id="orbit_sdk.W042")


def _version_of(node: NodeOptions) -> str:
    return server_version(node.python) if node.python else VERSION


def _is_development() -> bool:
    # Django's test runner turns DEBUG off, but not in the settings module.
    module = sys.modules.get(getattr(settings, "SETTINGS_MODULE", None) or "")
    return bool(settings.DEBUG or getattr(module, "DEBUG", False))


def _check_server(place: str, node: NodeOptions) -> Iterator[CheckMessage]:
    try:
        require_platform()
        problems = invalid_settings(node)
        version = _version_of(node)
    except ServerNotInstalled as error:
        yield Warning(f"{place}: {error}", hint="Only `manage.py orbit` needs the server.", id="orbit_sdk.W021")
        return
    except DatabaseInMemory:  # The project's tests are running, and start no server.
        return
    except ConfigError as error:
        yield Error(f"{place}: {error}", id="orbit_sdk.E020")
        return
    if version != VERSION:
        mismatch = f'NODE["PYTHON"] has version {version} of the server, but the SDK has {VERSION}'
        yield Warning(f"{place}: {mismatch}", hint="Run `manage.py orbit_install`.", id="orbit_sdk.W022")
    for problem in problems:
        yield Error(f"{place}: NODE has an invalid server setting. {problem}", id="orbit_sdk.E020")
