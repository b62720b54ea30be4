"""The `celery` program imports this plugin at its start. Most of its commands never load Django's apps."""

import click

from orbit_sdk.contrib.celery.installation import install

install()


@click.command(hidden=True)
def orbit() -> None:
    """Celery requires a plugin to be a command."""
    raise click.UsageError("Run `celery worker` to start Orbit's worker.")
