"""`make settings-page`: writes the generated sections of the reference, each between two markers with its name."""

import json
import os
import re
from importlib import import_module
from pathlib import Path
from typing import Any
from unittest import mock

import django
from prometheus_client.metrics import MetricWrapperBase

from orbit_project.config.configuration import FOREIGN_NAMES, FOREIGN_PREFIXES, RELATIONS, VARIABLES, Variable
from tools.manual.commands import cli_commands, project_commands, server_commands
from tools.manual.markdown import table
from tools.manual.messages import messages
from tools.steps import ROOT

REFERENCE = ROOT / "docs" / "reference"
METRIC_MODULES = (
    "tasks_app.observability.task_metrics",
    "tasks_app.observability.telemetry",
    "workers_app.telemetry",
    "orbit_project.serving.telemetry",
    "lifecycle_app.telemetry",
)


def pages() -> dict[Path, str]:
    """Returns the up-to-date text of each page that has a generated section. Django must be set up."""
    sections = {
        "cli.md": {"commands": cli_commands()},
        "commands.md": {"project commands": project_commands(), "server commands": server_commands()},
        "http-api.md": {"endpoints": _endpoints(), "errors": _errors()},
        "metrics.md": {"cluster metrics": _cluster_metrics(), "node metrics": _node_metrics()},
        "settings.md": {"settings": _settings()},
        "worker-messages.md": {"messages": messages(_published("worker-schema.json"))},
    }
    return {REFERENCE / name: _filled(REFERENCE / name, sections[name]) for name in sections}


def _filled(page: Path, sections: dict[str, str]) -> str:
    text = page.read_text()
    for name, written in sections.items():
        begin, end = f"<!-- {name}: written by `make settings-page` -->\n", f"<!-- end of {name} -->\n"
        if begin not in text or end not in text:
            raise ValueError(f"{page.name} needs these lines:\n{begin}{end}")
        text = text.partition(begin)[0] + begin + written + "\n" + end + text.partition(end)[2]
    return text


def _published(file_name: str) -> Any:
    return json.loads((ROOT / "docs" / "api" / file_name).read_text())


def _settings() -> str:
    rows = "".join(_row(variable) for variable in VARIABLES)
    relations = "".join(f"- `{relation.name}` must be {relation.expected}.\n" for relation in RELATIONS)
    others = ", ".join(f"`{name}`" for name in [*sorted(FOREIGN_NAMES), *(f"{prefix}…" for prefix in FOREIGN_PREFIXES)])
    return (
        f"\n| Variable | Default | Unit | Values | Meaning |\n|---|---|---|---|---|\n{rows}\n"
        f"## Constraints between settings\n\n{relations}\n## Ignored variables\n\n"
        f"The server ignores these variables, which belong to clients, tests, examples and benchmarks: {others}.\n"
    )


def _row(variable: Variable) -> str:
    default = variable.default_text if variable.default is None else f"`{variable.default}`"
    secret = " (secret: never displayed)" if variable.secret else ""
    cells = (f"`{variable.name}`", default, variable.unit, variable.kind.expected, variable.meaning + secret)
    return f"| {' | '.join(cells)} |\n"


def _endpoints() -> str:
    rows = []
    for path, operations in _published("openapi.json")["paths"].items():
        for method, operation in operations.items():
            (actions,) = re.findall(r"Requires the actions? (.+)\.$", operation["description"])
            rows.append([f"`{path}`", method.upper(), operation["summary"], actions])
    return table(["Path", "Method", "Purpose", "Required action"], rows)


def _errors() -> str:
    from tasks_app.api.responses.envelope import STATUS
    from tasks_app.api.views.docs_views import ERROR_GUIDE

    rows = [[f"`{code}`", str(STATUS[code]), meaning, advice] for code, (meaning, advice) in ERROR_GUIDE.items()]
    return table(["Code", "Status", "Meaning", "What to do"], rows)


def _cluster_metrics() -> str:
    """Lists the gauges of an empty snapshot. They are built for each scrape, and are in no registry."""
    from tasks_app.api.views import service_views
    from tasks_app.domain.upkeep.observation import Observation

    empty = Observation(
        taken_at=0, seconds=0, queues=(), tiers=(), starving=(), applications=(), needs=(), drifts=(),
        drift_after="", left_out=0, cut=0, check_at=0, check_faults=0,
    )  # fmt: skip
    with mock.patch("tasks_app.domain.upkeep.observation.latest", return_value=empty):
        gauges = list(service_views.ObservationCollector().collect())
    rows = [[f"`{gauge.name}`", _labels(gauge), gauge.documentation] for gauge in gauges]
    return table(["Metric", "Labels", "Meaning"], rows)


def _node_metrics() -> str:
    declared = [value for module in METRIC_MODULES for value in vars(import_module(module)).values()]
    rows = []
    for metric in dict.fromkeys(value for value in declared if isinstance(value, MetricWrapperBase)):
        (family,) = metric.describe()
        name = f"{family.name}_total" if family.type == "counter" else family.name
        rows.append([f"`{name}`", family.type, _labels(metric), family.documentation])
    return table(["Metric", "Type", "Labels", "Meaning"], rows)


def _labels(metric: object) -> str:
    return ", ".join(f"`{label}`" for label in vars(metric)["_labelnames"])


def main() -> None:
    os.environ.setdefault("ORBIT_DEBUG", "1")
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "orbit_project.settings")
    django.setup()
    for page, text in pages().items():
        page.write_text(text)


if __name__ == "__main__":
    main()
