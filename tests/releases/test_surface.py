"""The names, flags, settings and defaults of the latest release still exist, or the changelog names them."""

import re
import shutil
from pathlib import Path

import pytest

from orbit_project.config.configuration import ConfigurationError, load
from orbit_sdk import Config, NotFound, QueueConfig, StartRate
from tests.releases.archive import CODE, INTERFACE, ROOT, surface_of
from tests.releases.breaks import breaks, subject_of
from tests.support.python import run_python
from tests.support.server import orbit_environ

PRODUCTION = {"ORBIT_SECRET_KEY": "s" * 32}


def upgrade_steps() -> str:
    """The steps for the version that is not released yet."""
    newest = (ROOT / "CHANGELOG.md").read_text().split("\n## ")[1]
    return newest.partition("### When you upgrade")[2]


@pytest.mark.smoke
def test_the_changelog_names_each_break_of_the_released_interface() -> None:
    found = breaks(INTERFACE.read_text(), surface_of(ROOT))

    named = set(re.findall(r"[\w-]+", " ".join(re.findall(r"`([^`]+)`", upgrade_steps()))))
    assert [one for one in found if subject_of(one) not in named] == []


@pytest.mark.parametrize(
    ("found", "subject"),
    [
        ("setting ORBIT_A: removed", "ORBIT_A"),
        ("route POST /v1/a:b 200: removed", "b"),
        ("cli orbit task: --a-b removed", "--a-b"),
        ("call f: 0:a removed", "a"),
        ("message m: a.b is now required", "b"),
        ("call C.f: the default of a changed from 1 to no value", "a"),
    ],
)
def test_a_break_is_known_by_the_name_that_has_changed(found: str, subject: str) -> None:
    assert subject_of(found) == subject


@pytest.mark.parametrize(
    ("before", "now", "expected"),
    [
        ("setting A:", "setting B:", ["setting A: removed"]),
        ("cli orbit: --a --b", "cli orbit: --b --c", ["cli orbit: --a removed"]),
        ("call f: 0:a a", "call f: 0:b 1:a a b", ["call f: 0:a removed"]),
        ("call f: a", "call f: !a a", ["call f: a is now required"]),
        ("call f: !a a", "call f: a", []),
        ("call f: a a:=1", "call f: a a:=1 b b:=2", []),
        ("call f: a a:=1", "call f: a", ["call f: the default of a changed from 1 to no value"]),
        ("message m: a", "message m: !a.b a a.b", ["message m: a.b is now required"]),
        ("message m: a", "message m: !b.c a b b.c", []),
    ],
)
def test_only_incompatible_changes_are_reported(before: str, now: str, expected: list[str]) -> None:
    assert list(breaks(before, now)) == expected


@pytest.mark.slow
def test_a_changed_default_in_the_code_is_reported(tmp_path: Path) -> None:
    for name in (*CODE, "docs", "pyproject.toml", "sdk/pyproject.toml"):
        (shutil.copytree if (ROOT / name).is_dir() else shutil.copy)(ROOT / name, tmp_path / name)
    with (tmp_path / "sdk/orbit_sdk/contract/limits.py").open("a") as limits:
        limits.write("RETRY_ATTEMPTS_DEFAULT = 4\n")

    found = list(breaks(INTERFACE.read_text(), surface_of(tmp_path)))

    assert "constant orbit_sdk RETRY_ATTEMPTS_DEFAULT: the default of value changed from 3 to 4" in found


def test_helpers_of_exported_classes_give_the_released_results() -> None:
    config = Config(queues={"mail": QueueConfig(default_priority=3)}, default_priority=4)
    cases = [(0, 2, "mail"), (None, 2, "mail"), (None, None, "mail"), (None, None, "other")]

    assert [config.resolve_priority(call=call, task=task, queue=queue) for call, task, queue in cases] == [0, 2, 3, 4]
    assert StartRate(5, 1000).as_json() == {"starts": 5, "per_ms": 1000}
    assert NotFound.code_of_class == "NOT_FOUND"


def test_the_default_sqlite_file_is_used_in_production_only_if_it_exists(tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match="ORBIT_DATABASE_URL"):
        load(PRODUCTION, base=tmp_path)

    (tmp_path / "var").mkdir()
    (tmp_path / "var" / "orbit.sqlite3").touch()

    assert load(PRODUCTION, base=tmp_path).database_url.name == "var/orbit.sqlite3"
    explicit = {**PRODUCTION, "ORBIT_DATABASE_URL": "sqlite:///other.sqlite3"}
    assert load(explicit, base=tmp_path).database_url.name == "other.sqlite3"


def test_collectstatic_copies_the_files_to_var_static(tmp_path: Path) -> None:
    environ = orbit_environ(f"sqlite:///{tmp_path}/orbit.sqlite3")
    arguments = ("collectstatic", "--no-input", "--dry-run")

    done = run_python(str(ROOT / "manage.py"), *arguments, env=environ, cwd=ROOT, timeout=120)

    assert done.returncode == 0, done.stderr
    assert re.search(rf"[1-9]\d+ static files copied to '{re.escape(str(ROOT))}/var/static'", done.stdout)
