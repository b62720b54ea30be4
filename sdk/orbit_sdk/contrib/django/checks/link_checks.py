"""Checks that the links in the mail to ADMINS lead to a page on which they can log in."""

from collections.abc import Iterator
from typing import Any

from django.conf import settings
from django.core.checks import CheckMessage, Tags, Warning, register

from orbit_sdk.contrib.django.destinations import orbit_backends
from orbit_sdk.contrib.django.server.links import advice_for_links
from orbit_sdk.errors import ConfigError


@register(Tags.urls, deploy=True)
def check_links(app_configs: Any, **kwargs: Any) -> Iterator[CheckMessage]:
    if not settings.ADMINS:
        return
    for alias, backend in orbit_backends().items():
        try:
            advice = advice_for_links(backend.options, alias)
        except ConfigError:
            continue  # The options are invalid, which the system check E020 reports.
        if advice:
            problem = "the mail to ADMINS cannot link to Orbit's admin site in this project."
            yield Warning(f"TASKS[{alias!r}]: {problem}", hint=advice, id="orbit_sdk.W032")
