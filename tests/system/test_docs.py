"""Run the examples in the documentation, and compare its tables with the code."""

import json
import os
import re
import shlex
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from jsonschema import Draft202012Validator

from orbit_project.config.configuration import BY_NAME, load
from tasks_app.api.responses.envelope import STATUS
from tests.support.fixtures import RunningOrbit
from tests.support.server import ROOT, bootstrap
from workers_app.protocol.closing import CloseCode

DOCS = ROOT / "docs"
DEPLOY = DOCS / "deploy"
HTTP_API = (DOCS / "reference/http-api.md").read_text()
WORKER_PROTOCOL = (DOCS / "reference/worker-protocol.md").read_text()


def _rows(text: str, heading: str) -> list[list[str]]:
    """The cells of the table below a heading, without its head."""
    section = text.split(f"\n## {heading}\n", 1)[1].split("\n## ", 1)[0]
    lines = [line for line in section.splitlines() if line.startswith("|")]
    return [[cell.strip() for cell in line.strip("|").split("|")] for line in lines[2:]]


def test_the_manual_cites_only_versions_that_the_changelog_has():
    versions = re.findall(r"^## (.+)$", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)
    unknown = [
        f"{page.relative_to(ROOT)}: {version}"
        for page in (ROOT / "README.md", *DOCS.rglob("*.md"))
        for version in re.findall(r"(?:Orbit|(?:server|SDK) is older than) (\d+(?:\.\d+)+)", page.read_text())
        if version not in versions
    ]

    assert unknown == []


def test_http_api_page_lists_every_endpoint():
    described = {
        (path, method.upper())
        for path, methods in json.loads((DOCS / "api/openapi.json").read_text())["paths"].items()
        for method in methods
    }
    listed = {
        (path.strip("`"), method) for path, methods, *_ in _rows(HTTP_API, "Endpoints") for method in methods.split()
    }

    assert listed == described


def test_the_guide_to_the_api_explains_every_error_code_with_its_status():
    assert {code.strip("`"): int(status) for code, status, *_ in _rows(HTTP_API, "Errors")} == STATUS


@pytest.mark.smoke
def test_the_commands_of_the_guide_to_the_api_work(orbit_server: RunningOrbit, tmp_path: Path):
    credentials = bootstrap(
        orbit_server.site.database_url, application="guide", namespace="n", more=("--queue", "work")
    )
    script = "set -eu\n" + "\n".join(re.findall(r"```sh\n(.*?)```", HTTP_API, re.DOTALL))
    environ = {
        "PATH": os.environ["PATH"],
        "ORBIT_URL": orbit_server.url,
        "ORBIT_CREDENTIALS_FILE": str(credentials.path),
    }

    run = subprocess.run(["bash", "-c", script], env=environ, cwd=tmp_path, capture_output=True, text=True, timeout=60)

    assert run.returncode == 0, run.stdout + run.stderr
    answers = list(_documents(run.stdout))
    assert [answer for answer in answers if "error" in answer] == []
    statuses = [
        [item["status"] for item in answer["data"]["items"]] for answer in answers if "summary" in answer["data"]
    ]
    assert statuses[0] == ["ACCEPTED", "REJECTED"]


def _documents(text: str) -> Iterator[Any]:
    """JSON documents one after the other: what callers sent comes back with their own line breaks."""
    text = text.strip()
    while text:
        document, end = json.JSONDecoder().raw_decode(text)
        yield document
        text = text[end:].lstrip()


def test_every_frame_of_the_protocols_conversation_is_a_valid_message():
    schema = json.loads((DOCS / "api/worker-schema.json").read_text())
    side = {"→": "worker_message", "←": "server_message"}
    frames = re.findall(r"^([→←]) (\{.*\})$", WORKER_PROTOCOL, re.MULTILINE)

    faults = [
        f"{frame[:60]}: {fault.message}"
        for arrow, frame in frames
        for fault in Draft202012Validator({**schema, "oneOf": [{"$ref": f"#/$defs/{side[arrow]}"}]}).iter_errors(
            json.loads(frame)
        )
    ]

    assert len(frames) > 10
    assert faults == []


def test_the_protocols_page_explains_every_close_code():
    assert [int(code.rstrip(" ★")) for code, *_ in _rows(WORKER_PROTOCOL, "Close codes")] == sorted(CloseCode)


def test_the_protocols_page_explains_every_message():
    schema = json.loads((DOCS / "api/worker-schema.json").read_text())["$defs"]
    types = {
        definition["properties"]["type"]["const"]
        for definition in schema.values()
        if "const" in definition.get("properties", {}).get("type", {})
    }

    assert [kind for kind in sorted(types) if f"`{kind}`" not in WORKER_PROTOCOL] == []


# -- docs/deploy


def test_the_example_of_an_environment_file_is_a_valid_configuration():
    lines = (DEPLOY / "orbit.env.example").read_text().splitlines()
    assignments = [line.removeprefix("#") for line in lines if re.match(r"#?ORBIT_[A-Z_]+=", line)]
    environ = dict(word.split("=", 1) for word in shlex.split("\n".join(assignments)))

    assert load(environ).allowed_hosts == ("orbit.example.com", "127.0.0.1")


@pytest.mark.parametrize(
    "name", ["compose.yaml", "kubernetes.yaml", "orbit.service", "Dockerfile", "../server/deployment.md"]
)
def test_the_files_for_deployment_name_only_settings_that_there_are(name: str):
    text = (DEPLOY / name).read_text()

    assert set(re.findall(r"\bORBIT_[A-Z_]+\b", text)) - {"ORBIT_PORT"} <= set(BY_NAME)
    if name.endswith(".yaml"):
        assert list(yaml.safe_load_all(text))


def test_the_balancer_asks_for_readiness_by_a_host_that_is_answered_and_waits_for_long_polls():
    balancer = (DEPLOY / "haproxy.cfg").read_text()
    (host,) = re.findall(r"uri /readyz .* hdr Host (\S+)", balancer)
    (seconds,) = re.findall(r"timeout server (\d+)s", balancer)

    assert host in (DEPLOY / "orbit.env.example").read_text()
    assert int(seconds) >= 35


def test_every_supervisor_waits_longer_than_the_drain_takes():
    service, compose, kubernetes = (
        (DEPLOY / name).read_text() for name in ("orbit.service", "compose.yaml", "kubernetes.yaml")
    )
    drain = int(re.findall(r"--drain-timeout (\d+)", service)[0])

    waits = [
        re.findall(r"TimeoutStopSec=(\d+)", service),
        re.findall(r"stop_grace_period: (\d+)s", compose),
        re.findall(r"terminationGracePeriodSeconds: (\d+)", kubernetes),
    ]
    assert all(int(seconds) > drain + 5 for (seconds,) in waits)
