"""The files on which the costly parts of the suite depend, and the record of the contents with which each passed.

The record is committed, because CI starts from a fresh clone.
"""

import hashlib
import json
from collections.abc import Iterable
from pathlib import Path

from tools.steps import ROOT

PINS = ("requirements/*.txt", "requirements/django/*.txt", "requirements/projects/*.txt", "sdk/pyproject.toml")
SCHEMA = ("*/migrations/*.py", "*/models.py", "*/models/*.py", "tasks_app/fields.py", "tasks_app/databases/**/*.py")
DJANGO_INTEGRATION = "sdk/orbit_sdk/contrib/**/*.py"
RELEASE_TESTS = ("tests/releases/**/*.py", "tests/releases/recorded/*")
FORMATS = (
    *("docs/api/*.json", "workers_app/protocol/*.py", "tasks_app/rules/*.py"),
    *(
        f"sdk/orbit_sdk/{package}/*.py"
        for package in ("client", "encoding", "models", "shared/outbox", "worker/session")
    ),
    "sdk/orbit_sdk/worker/handling/step_codec.py",
)
OLD_RELEASES = (*PINS, *SCHEMA, *FORMATS, DJANGO_INTEGRATION, *RELEASE_TESTS)
DJANGO_PROJECTS = (
    *(*PINS, *SCHEMA, DJANGO_INTEGRATION, *RELEASE_TESTS),
    *("sdk/orbit_sdk/worker/running/*.py", "tests/django_contract/**/*.py", "tests/versions/*.py"),
    *("tests/support/sdk/celery_*.py", "tests/support/sdk/celery_scenarios/*.py", "tests/sdk/**/project_*.py"),
)
SERVER_LIBRARIES = (
    *(*PINS, *SCHEMA, "orbit_project/**/*.py", "templates/**/*.html"),
    *(f"tasks_app/{package}/**/*.py" for package in ("admin", "api", "observability", "outbound")),
)
SDK = (*PINS, "sdk/orbit_sdk/**/*.py")


def digest(patterns: Iterable[str], root: Path = ROOT) -> str:
    """Hash the names and contents of the files. Raises ValueError if a pattern has no match, as after a rename."""
    total = hashlib.sha256()
    for pattern in patterns:
        files = sorted(root.glob(pattern))
        if not files:
            raise ValueError(f"no file matches the input {pattern}")
        for file in files:
            total.update(f"{file.relative_to(root)}\n".encode() + file.read_bytes())
    return total.hexdigest()


class Record:
    """For each part, the digest of its inputs when it last passed."""

    def __init__(self, path: Path = ROOT / "tests" / "passed.json") -> None:
        self.path = path
        self._digests: dict[str, str] = json.loads(path.read_text()) if path.exists() else {}

    def has_passed(self, part: str, inputs_digest: str) -> bool:
        return self._digests.get(part) == inputs_digest

    def save(self, part: str, inputs_digest: str, *, has_passed: bool) -> None:
        if has_passed:
            self._digests[part] = inputs_digest
        else:
            self._digests.pop(part, None)
        self.path.write_text(json.dumps(self._digests, indent=2, sort_keys=True) + "\n")
