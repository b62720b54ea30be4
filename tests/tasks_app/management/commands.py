"""Runs management commands in this process."""

import io
import json
from typing import Any

import pytest
from django.core.management import CommandError, call_command


def output(*arguments: object, into: io.StringIO | None = None) -> str:
    """Everything that a command prints."""
    printed = into or io.StringIO()
    call_command(*map(str, arguments), stdout=printed, stderr=printed)
    return printed.getvalue()


def json_output(*arguments: str) -> Any:
    return json.loads(output(*arguments, "--json"))


def failure(*arguments: object, into: io.StringIO | None = None) -> str:
    """The message of a command that exits with status 1."""
    with pytest.raises(CommandError) as failed:
        output(*arguments, into=into)
    assert failed.value.returncode == 1
    return str(failed.value)
