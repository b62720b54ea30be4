"""Reads a password from a text file."""

import unicodedata
from pathlib import Path

from django.core.management.base import CommandError


def read_password(path: Path) -> str:
    """Returns the file's first line. The message of a CommandError never contains the password."""
    try:
        text = path.read_text(encoding="utf-8-sig")
    except OSError as error:
        raise CommandError(f"{path} cannot be read: {error.strerror}") from None
    except UnicodeDecodeError:
        raise CommandError(f"{path} is not UTF-8 text; save it as UTF-8") from None
    # Not `splitlines()`: it also splits at characters such as U+2028, which would shorten the password silently.
    password = text.partition("\n")[0]
    if not password.strip():
        raise CommandError(f"{path} has no password in its first line")
    if any(unicodedata.category(character) == "Cc" for character in password):
        raise CommandError(
            f"the password in {path} contains a tab or another control character, which cannot be typed at the login;"
            " remove it, and save the file as UTF-8"
        )
    return password
