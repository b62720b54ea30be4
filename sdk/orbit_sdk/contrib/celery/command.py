"""A plugin of the `celery` program, which exists so that the program registers `orbit://` at its start.

The Django app does that too, but most of Celery's commands never load Django's apps.
"""

import click

from orbit_sdk.contrib.celery.installation import install

install()


@click.command(hidden=True)
def orbit() -> None:
    """Celery requires a plugin to be a command."""
    raise click.UsageError("Run `celery worker` to start Orbit's worker.")
