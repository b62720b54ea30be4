"""The dashboard, the alert rules and the runbook, held to what `/metrics` of a real node exposes."""

import contextlib
import json
import re
import shutil
import subprocess
from collections.abc import Iterator
from typing import NamedTuple

import httpx2
import pytest
import yaml
from prometheus_client import Metric
from prometheus_client.parser import text_string_to_metric_families

from tasks_app.domain.upkeep import observation
from tests.support.api import Api
from tests.support.databases import connect
from tests.support.fixtures import RunningOrbit, make_site
from tests.support.metrics_token import METRICS_TOKEN, SCRAPER
from tests.support.server import ROOT, ServerProcess
from tests.support.waiting import eventually

DEPLOY = ROOT / "docs/deploy"
DASHBOARD = json.loads((DEPLOY / "grafana/orbit.json").read_text())
RULES = [
    rule
    for group in yaml.safe_load((DEPLOY / "prometheus/orbit-alerts.yml").read_text())["groups"]
    for rule in group["rules"]
]
RUNBOOK = (ROOT / "docs/production/runbook.md").read_text()
MONITORING = (ROOT / "docs/production/monitoring.md").read_text()

Series = dict[str, list[dict[str, str]]]  # name: the labels of its samples

ADDED_BY_PROMETHEUS = {"job", "instance"}
FUNCTIONS = {
    "sum",
    "max",
    "min",
    "topk",
    "rate",
    "increase",
    "max_over_time",
    "histogram_quantile",
    "time",
    "absent",
    "vector",
}
WORDS = {"by", "on", "and", "unless", "or", "group_left", "offset"}
TOKEN = re.compile(
    r"""(?P<space>\s+)|(?P<text>"(?:[^"\\]|\\.)*")|(?P<range>\[(?:\d+[smhd]|\$__rate_interval|\$__range)\]|\$__range)"""
    r"""|(?P<number>\d+(?:\.\d+)?)|(?P<name>[a-zA-Z_:][\w:]*)|(?P<sign>=~|!~|!=|==|>=|<=|[-+*/(){},=<>])"""
)


class Query(NamedTuple):
    """What a PromQL expression names: metrics, labels, and (metric, label, values it is compared with)."""

    metrics: set[str]
    labels: set[str]
    matched: list[tuple[str, str, str]]


def read(text: str) -> Query:
    """Raises AssertionError for what cannot be PromQL: unknown signs, brackets that do not match, unknown functions."""
    assert not TOKEN.sub("", text), f"unknown signs in {text!r}"
    tokens = [(match.lastgroup, match.group()) for match in TOKEN.finditer(text) if match.lastgroup != "space"]
    metrics, labels, matched, open_, last_metric = set(), set(), [], [], ""
    for number, (kind, word) in enumerate(tokens):
        following = tokens[number + 1][1] if number + 1 < len(tokens) else ""
        if word in ("(", "{"):
            open_.append((word, tokens[number - 1][1] if number else ""))
        elif word in (")", "}"):
            assert open_ and {"(": ")", "{": "}"}[open_.pop()[0]] == word, text
        elif kind == "name":
            inside, before = open_[-1] if open_ else ("", "")
            if inside == "{":
                labels.add(word)
                matched.append((last_metric, word, tokens[number + 2][1].strip('"')))
            elif inside == "(" and before in ("by", "on", "group_left"):
                labels.add(word)
            elif word not in WORDS and following in ("(", "by"):
                assert word in FUNCTIONS | WORDS, f"{word}( in {text!r}"
            elif word not in WORDS:
                metrics.add(word)
                last_metric = word
    assert not open_, text
    assert metrics or text == "time()", text
    return Query(metrics, labels, matched)


def queries() -> dict[str, str]:
    """Where -> expression, of the dashboard, the rules and the autoscaling examples."""
    found = {f"alert {rule['alert']}": rule["expr"] for rule in RULES}
    for panel in DASHBOARD["panels"]:
        for target in panel.get("targets", []):
            found[f"panel {panel['title']} {target['refId']}"] = target["expr"]
    for recipe in re.findall(r"```yaml\n(.*?)```", MONITORING, re.S):
        for document in yaml.safe_load_all(recipe):
            for trigger in document.get("spec", {}).get("triggers", ()):
                found["recipe for KEDA"] = trigger["metadata"]["query"]
            for rule in document.get("externalRules", ()):
                found["recipe for the adapter"] = rule["metricsQuery"].replace("<<.LabelMatchers>>", 'queue="mail"')
    assert {"recipe for KEDA", "recipe for the adapter"} <= found.keys()
    return found


@pytest.fixture(scope="module")
def node() -> Iterator[RunningOrbit]:
    """A node of its own that has observed a waiting task and a run of `orbit_check`. No test changes it."""
    settings = {"ORBIT_TRUSTED_PROXIES": "127.0.0.1"}
    with make_site() as site, ServerProcess(site.database_url, **settings) as server:
        orbit = RunningOrbit(site, server)
        orbit.command("orbit_check")
        with Api(orbit.url, orbit.aged.token) as api:
            api.submit(api.make_queue(name="observed")["queue_id"]).expect(201)
        with contextlib.closing(connect(site.database_url)) as database:
            cursor = database.cursor()
            cursor.execute("UPDATE orbit_observation SET due_at = 0")  # no rest after the first observation
            observed = "SELECT 1 FROM orbit_observation WHERE data LIKE '%\"observed\"%'"
            eventually(lambda: cursor.execute(observed) and cursor.fetchall())
        yield orbit


@pytest.fixture(scope="module")
def families(node: RunningOrbit) -> list[Metric]:
    return list(
        text_string_to_metric_families(httpx2.get(node.url + "/metrics", headers=SCRAPER, trust_env=False).text)
    )


@pytest.fixture(scope="module")
def exposed(families: list[Metric]) -> Series:
    found: Series = {}
    for family in families:
        for sample in family.samples:
            found.setdefault(sample.name, []).append(sample.labels)
    return found


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.smoke
def test_the_dashboard_and_the_rules_name_only_series_and_labels_that_a_node_exposes(exposed: Series):
    wrong = []
    for where, text in queries().items():
        query = read(text)
        known = set(ADDED_BY_PROMETHEUS)
        for metric in query.metrics:
            if metric not in exposed and metric != "up":  # which is Prometheus's own
                wrong.append(f"{where}: no series {metric}")
            known |= {label for labels in exposed.get(metric, ()) for label in labels}
        wrong += [f"{where}: no label {label}" for label in query.labels - known]
    for variable in DASHBOARD["templating"]["list"]:
        if variable["type"] == "query":
            metric, label = re.fullmatch(r"label_values\((\w+), (\w+)\)", variable["definition"]).groups()  # type: ignore[union-attr]
            if label not in exposed[metric][0]:
                wrong.append(f"variable {variable['name']}: no label {label} of {metric}")
    assert wrong == []


@pytest.mark.slow
@pytest.mark.processes
def test_values_that_are_asked_for_by_name_are_values_that_a_node_shows(exposed: Series):
    open_sets = {"application", "namespace", "queue", "job"}
    wrong = []
    for where, text in queries().items():
        for metric, label, values in read(text).matched:
            if label in open_sets or label == "status_class":
                continue
            shown = {labels.get(label) for labels in exposed[metric]}
            wrong += [f"{where}: {metric} has no {label}={value}" for value in values.split("|") if value not in shown]
    assert wrong == []


@pytest.mark.slow
@pytest.mark.processes
def test_names_and_labels_keep_to_their_rules(exposed: Series, families: list[Metric]):
    for family in families:
        if family.name.startswith(("python_", "process_")):
            continue
        assert family.name.startswith("orbit_"), family.name
        assert not re.search(r"_(ms|us|millis|milliseconds|minutes|kb|mb)(_|$)", family.name), family.name
        assert family.documentation, family.name
        if family.type == "histogram":
            assert family.name.endswith("_seconds"), family.name
    kinds = {labels["kind"] for labels in exposed["orbit_needs_person"]}
    assert kinds == set(observation.ATTENTION_KINDS)


@pytest.mark.slow
@pytest.mark.processes
def test_every_kind_of_maintenance_failure_has_a_series_before_it_first_happens(exposed: Series):
    kinds = {labels["kind"] for labels in exposed["orbit_due_failures_total"]}
    assert kinds == {"task", "application", "resource_key", "plan", "queue"}


def test_every_alert_has_words_a_severity_and_its_section_of_the_runbook():
    assert len(RULES) == len({rule["alert"] for rule in RULES}) >= 15
    sections = re.findall(r"^### (Orbit\w+)$", RUNBOOK, re.M)
    for rule in RULES:
        name = rule["alert"]
        assert rule["labels"]["severity"] in ("page", "ticket")
        assert set(rule["annotations"]) == {"summary", "description", "runbook"}
        assert rule["annotations"]["runbook"] == f"docs/production/runbook.md#{name.lower()}"
    assert sections == [rule["alert"] for rule in RULES]


def test_every_panel_of_the_dashboard_asks_something_and_lies_on_its_own_place():
    panels = [panel for panel in DASHBOARD["panels"] if panel["type"] != "row"]
    assert len({panel["id"] for panel in DASHBOARD["panels"]}) == len(DASHBOARD["panels"])
    taken: set[tuple[int, int]] = set()
    for panel in panels:
        assert panel["targets"] and all(target["expr"] for target in panel["targets"]), panel["title"]
        place = panel["gridPos"]
        assert place["x"] + place["w"] <= 24
        cells = {(place["x"] + x, place["y"] + y) for x in range(place["w"]) for y in range(place["h"])}
        assert not cells & taken, panel["title"]
        taken |= cells


@pytest.mark.parametrize(
    "text",
    [
        "sum(orbit_a", "sum by (x)) (orbit_a)", "summ(orbit_a)", "rate(orbit_a[5 minutes])", "sum(orbit_a} > 1", "",
        "orbit_a ! 3",
    ],
)  # fmt: skip
def test_what_cannot_be_promql_is_refused(text: str):
    with pytest.raises(AssertionError):
        read(text)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.smoke
def test_the_token_opens_the_metrics_and_nothing_else_does(node: RunningOrbit):
    def status(**headers: str) -> int:
        return httpx2.get(node.url + "/metrics", headers=headers, trust_env=False).status_code

    assert status() == 404
    assert status(Authorization="Bearer wrong") == 404
    assert status(Authorization=f"Bearer {node.aged.token}") == 404
    assert status(Authorization=f"Bearer {METRICS_TOKEN}") == 200


@pytest.mark.skipif(shutil.which("promtool") is None, reason="needs Prometheus's promtool")
def test_prometheus_fires_the_alerts_of_a_queue_for_that_queue_alone():
    done = subprocess.run(
        ["promtool", "test", "rules", ROOT / "tests/system/deploy/alert_rules.yml"], capture_output=True
    )
    assert done.returncode == 0, (done.stdout + done.stderr).decode()
