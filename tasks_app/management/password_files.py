"""Reads a password from a text file, as editors and shells on any platform save it."""

import codecs
import re
import unicodedata
from pathlib import Path

from django.core.management.base import CommandError


def read_password(path: Path) -> str:
    """Returns the first line of the file. Raises CommandError, whose message never contains the password."""
    try:
        content = path.read_bytes()
    except OSError as error:
        raise CommandError(f"{path} cannot be read: {error.strerror}") from None
    # Windows PowerShell writes UTF-16, and Notepad can put a byte order mark before UTF-8.
    is_utf16 = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    try:
        text = content.decode("utf-16" if is_utf16 else "utf-8-sig")
    except UnicodeDecodeError:
        raise CommandError(f"{path} is not UTF-8 text; save it as UTF-8") from None
    # Not `splitlines()`: it also splits at characters such as U+2028, which would shorten the password silently.
    password = re.split(r"[\r\n]", text, maxsplit=1)[0]
    if not password.strip():
        raise CommandError(f"{path} has no password in its first line")
    if any(unicodedata.category(character) == "Cc" for character in password):
        raise CommandError(
            f"the password in {path} contains a tab or another control character, which cannot be typed at the login;"
            " remove it, and save the file as UTF-8"
        )
    return password
