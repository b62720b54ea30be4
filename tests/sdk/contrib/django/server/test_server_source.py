"""`manage.py orbit` installs the server from where the SDK came from, and by name only once Orbit is published."""

import json
import shlex
import sys
from pathlib import Path

import pytest
from django.core.management import CommandError, call_command
from django.db import connection

from orbit_sdk.contract import publication
from orbit_sdk.contract.version import VERSION

COMMIT = "0123456789abcdef0123456789abcdef01234567"
SERVER_WHEEL = f"orbit_server-{VERSION}-py3-none-any.whl"
SDK_WHEEL = f"orbit_sdk-{VERSION}-py3-none-any.whl"

# Stands in for Python, pip and the server. It records its arguments, and fails as the server, which ends the command.
RECORDER = """#!/bin/sh
printf '%s\\n' "$0 $*" >> {calls}
echo "$PYTHONPATH" >> {calls}.paths
case "$2" in
venv) mkdir -p "$4/bin" && cp "$0" "$4/bin/python" ;;
pip) [ ! -e {offline} ] && cp "$0" "${{0%/*}}/orbit-server" ;;
*) exit 1 ;;
esac
"""


class Project:
    """A Django project whose SDK has the origin that a test gives it."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.calls, self.offline = folder / "calls.txt", folder / "offline"
        self.python = self.program("environment/bin/python")
        self.metadata = folder / "packages" / f"orbit_sdk-{VERSION}.dist-info"
        self.metadata.mkdir(parents=True)
        (self.metadata / "METADATA").write_text("Name: orbit-sdk\n")

    def program(self, name: str) -> Path:
        path = self.file(name)
        path.write_text(RECORDER.format(calls=shlex.quote(str(self.calls)), offline=shlex.quote(str(self.offline))))
        path.chmod(0o755)
        return path

    def file(self, name: str) -> Path:
        path = self.folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
        return path

    def sdk_came_from(self, origin: object) -> None:
        (self.metadata / "direct_url.json").write_text(json.dumps(origin))

    def start(self) -> str:
        """Run `manage.py orbit` and return its error."""
        self.calls.write_text("")
        with pytest.raises(CommandError) as failure:
            call_command("orbit")
        return str(failure.value)

    def installed(self) -> list[str]:
        return [line.split(" --no-input ")[1] for line in self.calls.read_text().splitlines() if " -m pip " in line]

    def server(self) -> str:
        return self.calls.read_text().splitlines()[-1].removesuffix(" orbit_embedded")


@pytest.fixture
def project(tmp_path, settings, monkeypatch):
    project = Project(tmp_path)
    settings.DEBUG, settings.BASE_DIR = True, tmp_path
    settings.TASKS = {"default": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend", "OPTIONS": {}}}
    monkeypatch.syspath_prepend(project.metadata.parent)
    monkeypatch.setattr(sys, "executable", str(project.python))
    monkeypatch.setattr("signal.signal", lambda *arguments: None)  # the command would replace pytest's handlers
    monkeypatch.setitem(connection.settings_dict, "ENGINE", "django.db.backends.dummy")  # a project without a database
    monkeypatch.setenv("PATH", f"{tmp_path / 'path'}:/usr/bin:/bin")
    monkeypatch.setattr(publication, "PUBLISHED_FROM", "")
    monkeypatch.delenv("ORBIT_DATABASE_URL")
    return project


def git(url, commit=COMMIT, subdirectory="sdk"):
    vcs_info = {"vcs": "git", "commit_id": commit, "requested_revision": "main"}
    return {"url": url, "vcs_info": vcs_info, "subdirectory": subdirectory}


@pytest.mark.parametrize(
    ("origin", "url"),
    [
        (git("https://example.com/orbit.git"), f"git+https://example.com/orbit.git@{COMMIT}"),
        (git("ssh://git@example.com:2222/orbit.git"), f"git+ssh://git@example.com:2222/orbit.git@{COMMIT}"),
        (git("file:///srv/orbit"), f"git+file:///srv/orbit@{COMMIT}"),
        (
            git("https://example.com/all.git", subdirectory="vendor/orbit/sdk/"),
            f"git+https://example.com/all.git@{COMMIT}#subdirectory=vendor/orbit",
        ),
        ({"url": "https://example.com/1.zip", "archive_info": {}, "subdirectory": "sdk"}, "https://example.com/1.zip"),
    ],
)
def test_the_server_comes_from_the_same_commit_or_archive(project, origin, url):
    project.sdk_came_from(origin)

    project.start()

    assert project.installed() == [f"orbit-server @ {url}"]
    assert project.server() == f"{project.folder}/.orbit/server-{VERSION}/bin/orbit-server"


@pytest.mark.parametrize("name", [SERVER_WHEEL, f"orbit_server-{VERSION}.tar.gz"])
@pytest.mark.parametrize(("scheme", "extra"), [("mysql", "mysql"), ("postgres", "postgresql")])
def test_the_server_comes_from_the_folder_of_the_sdk_wheel(project, monkeypatch, name, scheme, extra):
    project.sdk_came_from({"url": project.file(f"my wheels/{SDK_WHEEL}").as_uri(), "archive_info": {}})
    package = project.file(f"my wheels/{name}")
    monkeypatch.setenv("ORBIT_DATABASE_URL", f"{scheme}://orbit@localhost/orbit")

    project.start()

    assert project.installed() == [f"orbit-server[{extra}] @ {package.as_uri()}"]


@pytest.mark.parametrize("dir_info", [{}, {"editable": True}])
def test_the_server_comes_from_the_checkout(project, dir_info):
    checkout = project.file("orbit/orbit_project/command.py").parent.parent
    project.sdk_came_from({"url": (checkout / "sdk").as_uri(), "dir_info": dir_info})

    project.start()

    assert project.installed() == [f"orbit-server @ {checkout.as_uri()}"]


@pytest.mark.parametrize(
    ("origin", "reason"),
    [
        (lambda folder: None, "did not record"),
        (lambda folder: ["no object"], "not valid"),
        (lambda folder: {"url": (folder / SDK_WHEEL).as_uri(), "archive_info": {}}, f"{SERVER_WHEEL} is not there"),
        (lambda folder: {"url": (folder / "sdk").as_uri(), "dir_info": {}}, "not a checkout of Orbit"),
        (lambda folder: {"url": f"https://example.com/{SDK_WHEEL}", "archive_info": {}}, "single file"),
        (lambda folder: git("https://example.com/sdk.git", subdirectory=None), "only the SDK"),
    ],
)
def test_without_a_source_nothing_is_installed_and_the_error_says_what_to_do(project, origin, reason):
    project.file("manage.py")
    if record := origin(project.folder):
        project.sdk_came_from(record)

    error = project.start()

    assert project.calls.read_text() == ""
    assert reason in error
    assert f"{project.folder}/.orbit/server/bin/pip install /path/to/{SERVER_WHEEL}" in error


@pytest.mark.parametrize("place", [".orbit/server/bin", "environment/bin", "path"])
def test_an_installed_server_is_used(project, place):
    project.sdk_came_from(git("https://example.com/orbit.git"))
    program = project.program(f"{place}/orbit-server")

    project.start()

    assert (project.installed(), project.server()) == ([], str(program))


def test_neither_pip_nor_the_server_sees_the_packages_of_the_project(project, monkeypatch):
    project.sdk_came_from(git("https://example.com/orbit.git"))
    monkeypatch.setenv("PYTHONPATH", str(project.metadata.parent))

    project.start()

    assert Path(f"{project.calls}.paths").read_text().splitlines() == ["", "", ""]


def test_the_server_is_installed_again_only_when_the_sdk_changes(project):
    installations = []
    for commit in ("a" * 40, "a" * 40, "b" * 40):
        project.sdk_came_from(git("https://example.com/orbit.git", commit))
        project.start()
        installations.append(len(project.installed()))

    assert installations == [1, 0, 1]


def test_the_server_still_starts_after_the_wheels_are_deleted(project):
    project.sdk_came_from({"url": project.file(SDK_WHEEL).as_uri(), "archive_info": {}})
    wheel = project.file(SERVER_WHEEL)
    project.start()
    wheel.unlink()

    project.start()

    assert project.installed() == []
    assert project.server() == f"{project.folder}/.orbit/server-{VERSION}/bin/orbit-server"


@pytest.mark.parametrize(
    "url",
    [
        "https://user:s3cret@example.com/orbit.git",
        "https://s3cret@example.com/orbit.git",
        "ssh://git:s3cret@example.com/orbit.git",
        "https://example.com/orbit.git?token=s3cret",
    ],
)
def test_credentials_in_the_url_are_neither_printed_nor_passed_on(project, capsys, url):
    project.sdk_came_from(git(url))
    project.offline.touch()

    error = project.start()

    assert "example.com/orbit.git" in error
    assert "/.orbit/server/bin/pip install" in error
    assert "s3cret" not in error + capsys.readouterr().out + project.calls.read_text()


@pytest.mark.parametrize("server", [".orbit/server/bin/orbit-server", "path/orbit-server"])
def test_git_ignores_the_secrets_whoever_created_their_folder(project, server):
    project.program(server)

    project.start()

    assert (project.folder / ".orbit" / "secret-key").exists()
    assert (project.folder / ".orbit" / ".gitignore").read_text() == "*\n"


def test_a_gitignore_that_the_user_has_edited_is_kept(project):
    project.program(".orbit/server/bin/orbit-server")
    gitignore = project.file(".orbit/.gitignore")
    gitignore.write_text("*\n!notes.txt\n")

    project.start()

    assert gitignore.read_text() == "*\n!notes.txt\n"


def test_a_published_sdk_installs_its_server_from_the_index_unless_it_has_another_origin(project, monkeypatch):
    monkeypatch.setattr(publication, "PUBLISHED_FROM", "https://example.com/orbit")
    project.offline.touch()

    error = project.start()

    assert project.installed() == [f"orbit-server=={VERSION}"]
    assert f"pip install orbit-server=={VERSION}" in error and "not published" not in error
    project.sdk_came_from(git("https://example.com/orbit.git"))
    project.start()
    assert project.installed() == [f"orbit-server @ git+https://example.com/orbit.git@{COMMIT}"]
