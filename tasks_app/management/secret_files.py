"""Writes a bearer token to a new file that only its owner can read, and reads a password from a file."""

import json
import os
import tempfile
import unicodedata
from collections.abc import Callable
from pathlib import Path
from typing import Any

from django.conf import settings
from django.core.management.base import CommandError

from tasks_app.databases.transactions import run_transaction
from tasks_app.domain.audit import Actor
from tasks_app.domain.tenants.credentials import revoke_credential
from tasks_app.management.tables import as_json
from tasks_app.models import Namespace

FILE_MODE = 0o600


def write_secret_file(path: Path, make: Callable[[], str], *, undo: Callable[[], object], undone: str) -> None:
    """Creates `path`, and only then calls `make`, so that no secret is generated if the path is not writable.

    If the write fails, `undo()` revokes the secret, and the CommandError's message ends with `undone`.
    """
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, FILE_MODE)
    except FileExistsError:
        raise CommandError(f"{path} exists; it is not overwritten") from None
    except OSError as error:
        raise CommandError(f"{path} cannot be created: {error.strerror}") from None
    try:
        os.fchmod(descriptor, FILE_MODE)  # whatever the umask
        text = make()
        try:
            with os.fdopen(descriptor, "w", encoding="utf-8") as file:
                file.write(text)
                file.flush()
                os.fsync(descriptor)
        except OSError as error:
            undo()
            raise CommandError(f"{path} cannot be written: {error.strerror}; {undone}") from None
    except BaseException:
        path.unlink()
        raise


def write_credential_file(path: Path, issue: Callable[[], dict[str, Any]], *, actor: Actor) -> dict[str, Any]:
    # Only a loopback address is sure to be the clients' URL. Any other may be behind a load balancer.
    address = settings.ORBIT.http_addr
    url = settings.ORBIT.site_url or (f"http://{address}" if address.is_loopback and address.port else None)
    members: dict[str, Any] = {"url": url} if url else {}

    def make() -> str:
        members.update(issue())
        return as_json(members) + "\n"

    def revoke() -> None:
        run_transaction(lambda tx: revoke_credential(tx, members["credential_id"], actor=actor))

    write_secret_file(path, make, undo=revoke, undone="the credential was revoked")
    return members


def refresh_policy(path: Path) -> None:
    """Copies the namespace's policy into a credentials file, in one step, because clients may read it at any time."""
    members = json.loads(path.read_text(encoding="utf-8"))
    namespace = Namespace.objects.filter(pk=members.get("namespace_id")).first()
    if namespace is not None and namespace.policy != members.get("policy"):
        with tempfile.NamedTemporaryFile("w", encoding="utf-8", dir=path.parent, delete=False) as draft:
            draft.write(as_json({**members, "policy": namespace.policy}) + "\n")
        os.replace(draft.name, path)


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
