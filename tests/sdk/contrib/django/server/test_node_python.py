"""`NODE["PYTHON"]` and `manage.py orbit_install`. `make dist` runs them with the real pip and packages."""

import json
import re
import subprocess
import sys
import venv
from contextlib import ExitStack

import pytest
from django.core.checks import run_checks
from django.core.management import CommandError, call_command, load_command_class

from orbit_sdk.contract import publication
from orbit_sdk.contract.version import VERSION
from orbit_sdk.contrib.django.server.installed import ServerNotInstalled, server_command, server_environment
from orbit_sdk.contrib.django.server.options import node_options
from tests.support.sdk.node_project import SECONDS, SECRET_KEY, Project, command_of
from tests.support.server import ROOT

WHEEL = f"orbit_server-{VERSION}-py3-none-any.whl"
# Stands in for Python and pip. It "installs" a server of the version in $OFFERED, and fails if there is none.
PYTHON = """#!/bin/sh
case "$3" in
venv) mkdir -p "$4/bin" && cp "$0" "$4/bin/python" ;;
pip) echo "$6$PYTHONPATH$PIP_CONSTRAINT" > "$0.requirement"; [ "$OFFERED" ] && echo "$OFFERED" > "$0.version" ;;
*) cat "$0.version" ;;
esac
"""


@pytest.fixture
def node(tmp_path, settings, monkeypatch):
    node = {"DATABASE_URL": "sqlite:///orbit.sqlite3", "PYTHON": "server/bin/python"}
    settings.BASE_DIR, settings.SECRET_KEY = tmp_path, SECRET_KEY
    settings.TASKS = {"default": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend", "OPTIONS": {"NODE": node}}}
    (tmp_path / "python").touch(mode=0o755)
    (tmp_path / "python").write_text(PYTHON)
    (tmp_path / WHEEL).touch()
    metadata = tmp_path / f"orbit_sdk-{VERSION}.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text("Name: orbit-sdk\n")
    (metadata / "direct_url.json").write_text(json.dumps({"url": (tmp_path / "sdk.whl").as_uri(), "archive_info": {}}))
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(publication, "PUBLISHED_FROM", "")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python"))
    for name, value in {"OFFERED": VERSION, "PYTHONPATH": "packages", "PIP_CONSTRAINT": "pins.txt"}.items():
        monkeypatch.setenv(name, value)
    return node


def findings():
    return [found.id for found in run_checks(databases=[]) if "NODE" in found.msg]


@pytest.mark.parametrize(
    ("database", "arguments", "expected"),
    [
        ("sqlite:///orbit.sqlite3", [], " @ {wheel}"),
        ("postgres://localhost/shop", [WHEEL], "[postgresql] @ {wheel}"),
        ("mysql://localhost/shop", [".", "--extra=otel"], "[mysql,otel] @ {wheel}"),
        ("sqlite:///orbit.sqlite3", [str(ROOT)], f" @ {ROOT.as_uri()}"),
        ("sqlite:///orbit.sqlite3", ["git+file:///srv/orbit@v1"], " @ git+file:///srv/orbit@v1"),
    ],
)
def test_the_server_is_installed_with_its_driver(node, tmp_path, database, arguments, expected):
    node["DATABASE_URL"] = database

    call_command("orbit_install", *arguments)

    requirement = (tmp_path / "server/bin/python.requirement").read_text().strip()
    assert requirement == "orbit-server" + expected.format(wheel=(tmp_path / WHEEL).as_uri())
    assert findings() == []


def test_an_sdk_from_an_index_installs_the_server_by_name_only_if_it_is_published(node, tmp_path, monkeypatch):
    (tmp_path / f"orbit_sdk-{VERSION}.dist-info/direct_url.json").unlink()
    with pytest.raises(CommandError, match="not on a package index"):
        call_command("orbit_install")
    monkeypatch.setattr(publication, "PUBLISHED_FROM", "https://example.com/orbit")

    call_command("orbit_install", "--extra=otel")

    assert (tmp_path / "server/bin/python.requirement").read_text().strip() == f"orbit-server[otel]=={VERSION}"
    with pytest.raises(CommandError, match=r"a git URL$"):
        call_command("orbit_install", "missing.whl")


@pytest.mark.parametrize("repository", ["", "https://example.com/orbit"])
def test_a_missing_server_is_recommended_by_name_only_if_it_is_published(node, tmp_path, monkeypatch, repository):
    del node["PYTHON"]
    monkeypatch.setattr(publication, "PUBLISHED_FROM", repository)
    monkeypatch.setitem(sys.modules, "orbit_project", None)
    monkeypatch.setattr(sys, "prefix", str(tmp_path))

    with pytest.raises(ServerNotInstalled) as refusal:
        server_environment(node_options({"NODE": node}), 8470)

    assert (f"orbit-server=={VERSION}" in str(refusal.value)) == bool(repository)
    assert ("not on a package index" in str(refusal.value)) != bool(repository)


def test_an_upgrade_leaves_a_running_node_its_files(node, tmp_path):
    call_command("orbit_install")
    call_command("orbit_install")
    (tmp_path / "server/bin/python.version").write_text("1.1.0\n")
    running = server_command(node_options({"NODE": node}))
    assert findings() == ["orbit_sdk.W022"]

    call_command("orbit_install")

    assert findings() == []
    assert subprocess.check_output(running, text=True) == "1.1.0\n"
    assert len(list(tmp_path.glob("server/build-*"))) == 2


@pytest.mark.parametrize(("offered", "message"), [("", "installing the server failed"), ("1.1.0", "version 1.1.0")])
def test_a_failed_upgrade_changes_nothing(node, tmp_path, monkeypatch, offered, message):
    call_command("orbit_install")
    before = set(tmp_path.rglob("*"))
    monkeypatch.setenv("OFFERED", offered)

    with pytest.raises(CommandError, match=message):
        call_command("orbit_install")

    assert set(tmp_path.rglob("*")) == before
    assert findings() == []


@pytest.mark.parametrize(
    ("python", "source", "message"),
    [
        (None, WHEEL, "has no NODE"),
        ("", WHEEL, "must be a path"),
        (3.12, WHEEL, "must be a path"),
        ("python3", WHEEL, "must be a path"),
        ("./server", WHEEL, "must end with /bin/python"),
        ("bin/python", WHEEL, "files that orbit_install did not create"),
        ("bin/python", "orbit-server", "(?s)did not create.*not on a package index"),
        (None, "orbit-server", "(?s)has no NODE.*not on a package index"),
        (f"{WHEEL}/bin/python", WHEEL, "cannot write"),
        ("server/bin/python", "orbit-server", "not on a package index"),
        ("server/bin/python", "git+https://s3cret@example.com/orbit.git", "must not contain credentials"),
    ],
)
def test_invalid_input_creates_nothing(node, tmp_path, python, source, message):
    node["PYTHON"] = python
    before = set(tmp_path.rglob("*"))

    with pytest.raises(CommandError, match=message) as refusal:
        call_command("orbit_install", source)

    assert set(tmp_path.rglob("*")) == before
    assert "s3cret" not in str(refusal.value)


@pytest.mark.parametrize("python", ["server/bin/python", "./python"])
@pytest.mark.parametrize("command", ["orbit", "orbit_server", "orbit_recover"])
def test_a_missing_server_stops_only_the_commands_that_need_it(node, python, command):
    node["PYTHON"] = python

    with pytest.raises(CommandError, match=r"cannot run Orbit's server .* Run `manage\.py orbit_install`"):
        call_command(load_command_class("orbit_sdk.contrib.django", command))

    assert findings() == ["orbit_sdk.W021"]


@pytest.mark.processes
def test_a_node_runs_from_its_own_environment_and_reports_its_migrations(tmp_path):
    venv.create(tmp_path / "server", symlinks=True)
    [packages] = tmp_path.glob("server/lib/*/site-packages")
    libraries = [folder for folder in sys.path if folder.endswith("site-packages")]
    (packages / "server.pth").write_text("\n".join([str(ROOT), *libraries]))
    (tmp_path / "pins").mkdir()
    (tmp_path / "pins/whitenoise.py").write_text("raise ImportError('the version that the project needs')")
    with ExitStack() as stack:
        project = Project(tmp_path, f"sqlite:///{tmp_path}/orbit.sqlite3", stack)
        project.node |= {"PYTHON": "server/bin/python", "SETTINGS": {}}
        project.environ["PYTHONPATH"] = str(tmp_path / "pins")
        assert "orbit_sdk.W02" not in project.manage("migrate")

        service = project.start("orbit")
        service.wait_until_ready()

        assert project.web()("value_of(double, double.enqueue(21).id)") == 42
        assert command_of(*service.nodes()).startswith(str(tmp_path / "server/bin/python"))
        [(total,)] = project.rows("SELECT COUNT(*) FROM django_migrations WHERE app <> 'orbit_barriers'")
        assert re.search(rf"migrating .*: 1 of {total} \(.*: {total} of {total}\n.*node ready", service.output(), re.S)
        service.process.terminate()
        assert service.process.wait(SECONDS) == 0
        assert str(tmp_path / "server") in project.manage(
            "orbit_server", "shell", "-c", "import sys; print(sys.prefix)"
        )
