"""Which recorded releases count as having the same schema."""

import tarfile
from pathlib import Path

import pytest

from tests.releases import archive


def test_a_new_migration_changes_the_digest_and_rewording_does_not(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(archive, "RECORDED", tmp_path)
    migrations = tmp_path / "migrations"
    migrations.mkdir()

    def digest_after(release: str, migration: str, source: str) -> str:
        (migrations / migration).write_text(source)
        with tarfile.open(tmp_path / f"{release}.tar.xz", "w:xz") as recorded:
            recorded.add(migrations, "tasks_app/migrations")
        return archive.schema_digest(release)

    first = digest_after("first", "0001_initial.py", "# Makes the tables.")

    assert digest_after("reworded", "0001_initial.py", "# Creates the tables.") == first
    assert digest_after("extended", "0002_steps.py", "# Adds steps.") != first
