"""The base class of the commands that run a worker or a relay."""

from typing import Any

from django.core.management.base import BaseCommand


class ServiceCommand(BaseCommand):
    def get_check_kwargs(self, options: dict[str, Any]) -> dict[Any, Any]:
        """Django 6.1's checks would connect to every database, and one that is down would prevent the start."""
        return {**super().get_check_kwargs(options), "databases": []}
