"""The Dockerfile and the workflows, which no test can run as they are, agree with the repository."""

import json
import re
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest
import yaml

from tests.support.server import ROOT, orbit_environ
from tests.system.deploy.guide import DEPLOY
from tools.dist import BUILD
from tools.suite.wheels import GENERATED

DOCKERFILE = (DEPLOY / "Dockerfile").read_text()
WORKFLOWS = sorted((ROOT / ".github/workflows").glob("*.yml"))
PYTHON = (ROOT / ".python-version").read_text().strip()


def copy_as_docker_does(image: Path) -> None:
    for line in re.findall(r"^COPY (?!--from)(.+)", DOCKERFILE, re.MULTILINE):
        *sources, destination = line.split()
        target = image / destination.lstrip("/")
        for source in sources:
            if (ROOT / source).is_dir():
                shutil.copytree(ROOT / source, target, symlinks=True, ignore=GENERATED)
            else:
                target.mkdir(parents=True, exist_ok=True)
                shutil.copy(ROOT / source, target)


@pytest.mark.slow
def test_the_dockerfiles_steps_build_a_server_that_runs(tmp_path: Path) -> None:
    copy_as_docker_does(tmp_path)
    [project] = re.findall(r"pip install .*--no-deps /(\S+)", DOCKERFILE)
    [command] = map(json.loads, re.findall(r"^CMD (.*)$", DOCKERFILE, re.MULTILINE))

    subprocess.run([sys.executable, "-c", BUILD, "wheel", tmp_path], cwd=tmp_path / project, check=True)

    with zipfile.ZipFile(*tmp_path.glob("*.whl")) as wheel:
        wheel.extractall(tmp_path / "installed")
    assert all((tmp_path / name).exists() for name in re.findall(r"-r /(\S+)", DOCKERFILE))
    environ = orbit_environ(f"sqlite:///{tmp_path}/orbit.sqlite3")
    for arguments in (["check"], [*command, "--help"]):
        server = [sys.executable, "-m", "orbit_project.command", *arguments]
        subprocess.run(server, cwd=tmp_path / "installed", env=environ, check=True)


def test_the_images_have_the_projects_python() -> None:
    texts = [DOCKERFILE, *(workflow.read_text() for workflow in WORKFLOWS)]

    assert set(re.findall(r"\bpython:([\d.]+)", "".join(texts))) == {PYTHON}


@pytest.mark.parametrize("workflow", WORKFLOWS, ids=lambda path: path.name)
def test_a_workflow_names_only_files_and_targets_that_exist(workflow: Path) -> None:
    steps = [step for job in yaml.safe_load(workflow.read_text())["jobs"].values() for step in job["steps"]]
    commands = "\n".join(step.get("run", "") for step in steps)
    files = re.findall(r"(?<!\S)((?:sdk|docs|tools|requirements|\.ci)/[\w./-]+)", commands)
    targets = re.findall(r"^([\w-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE)

    assert files
    assert [name for name in files if not (ROOT / name).exists()] == []
    assert set(re.findall(r"\bmake ([\w-]+)", commands)) <= set(targets)
