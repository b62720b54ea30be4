"""Files with a secret: none is left behind, and no secret stays in force that nobody has seen."""

import resource
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from django.core.management.base import CommandError

from tasks_app.domain.audit import SYSTEM
from tasks_app.management import secret_files
from tasks_app.management.secret_files import write_credential_file


@contextmanager
def no_room() -> Iterator[None]:
    """No file of this process can grow, as on a full disk."""
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (0, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)


def test_a_secret_that_cannot_be_written_is_taken_back(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    revoked: list[str] = []
    monkeypatch.setattr(secret_files, "run_transaction", lambda run: run(None))
    monkeypatch.setattr(secret_files, "revoke_credential", lambda tx, identity, actor: revoked.append(identity))
    with no_room(), pytest.raises(CommandError, match="cannot be written: .*; the credential was revoked"):
        write_credential_file(tmp_path / "c", lambda: {"credential_id": "one"}, actor=SYSTEM)
    assert revoked == ["one"]
    assert list(tmp_path.iterdir()) == []
