"""The names, flags, settings, routes, messages and metrics of each release still exist, with their defaults."""

import re
import shutil
from pathlib import Path

import pytest

from orbit_project.config.configuration import ConfigurationError, load
from orbit_sdk import Config, NotFound, QueueConfig, StartRate
from tests.releases.archive import CODE, RECORDED, RELEASES, ROOT, latest, surface_of
from tests.releases.breaks import breaks
from tests.support.python import run_python
from tests.support.server import orbit_environ

# Differences that are accepted. Add one only if it cannot be avoided, and list it in the changelog.
ACCEPTED = {
    "ec88f9b": [
        # These took objects of internal classes, which a program could not build from public names.
        r"(call \w+\.read:|members \w+: read) removed",
        r"call (OrbitClient|AsyncOrbitClient|InMemoryOrbit)\.call: timeout removed",
        # The SDK builds these objects. 5c42f5a reordered or renamed their arguments, and only one form can be kept.
        r"call (BatchItemResult|Operation|Task|TaskSummary): \d+:\w+ removed",
        r"call (Event|Firing|Plan|PlanVersion|Queue|QueueStats): \d+:raw removed",
        r"call Task(Canceled|Expired|NotSucceeded|OutcomeUnknown): ((1:)?words removed|outcome is now required)",
    ],
}
# The releases disagree about these defaults, so only the latest one's value can be kept.
RELEASED_WITH_TWO_DEFAULTS = [
    r"call Relay(\.run)?: the default of (using|kept) .*",
    r"call orbit_in_memory: the default of policy .*",
    r"call \w+\.set_queue_key: the default of (max_running|start_rate|weight) .*",
    r"command orbit_outbox_relay: the default of --(database|interval) .*",
    r"setting ORBIT_DATABASE_URL: the default .*",
]
PRODUCTION = {"ORBIT_SECRET_KEY": "s" * 32}


@pytest.fixture(scope="module")
def current() -> str:
    return surface_of(ROOT)


@pytest.mark.smoke
@pytest.mark.parametrize("release", RELEASES)
def test_the_public_interface_of_a_release_is_kept(release: str, current: str) -> None:
    found = breaks((RECORDED / f"{release}.txt").read_text(), current)

    accepted = ACCEPTED.get(release, []) + (RELEASED_WITH_TWO_DEFAULTS if release != latest() else [])
    assert [one for one in found if not any(re.fullmatch(pattern, one) for pattern in accepted)] == []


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
    with (tmp_path / "sdk/orbit_sdk/limits.py").open("a") as limits:
        limits.write("RETRY_ATTEMPTS_DEFAULT = 4\n")

    found = list(breaks((RECORDED / f"{latest()}.txt").read_text(), surface_of(tmp_path)))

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
