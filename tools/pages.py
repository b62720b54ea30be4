"""`make settings-page`: generates the reference's lists of settings, endpoints, server commands and metrics."""

import argparse
import json
import os
import re
from collections.abc import Iterator
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from unittest import mock

import django
from django.core.management import BaseCommand, get_commands, load_command_class

from orbit_project.config.configuration import FOREIGN_NAMES, FOREIGN_PREFIXES, RELATIONS, VARIABLES, Variable
from tools.steps import ROOT

REFERENCE = ROOT / "docs" / "reference"
INTERNAL_COMMANDS = ("orbit_embedded",)
METRIC_MODULES = (
    "tasks_app.observability.task_metrics",
    "tasks_app.observability.telemetry",
    "workers_app.telemetry",
    "orbit_project.serving.telemetry",
    "lifecycle_app.telemetry",
)


def pages() -> dict[Path, str]:
    """Returns the up-to-date text of each page that has a generated section. Django must be set up."""
    return _pages_without_server() | _page("commands.md", _commands()) | _page("metrics.md", _metrics())


def _pages_without_server() -> dict[Path, str]:
    return _page("settings.md", {"settings": _settings()}) | _page("http-api.md", {"endpoints": _endpoints()})


def _page(file_name: str, sections: dict[str, str]) -> dict[Path, str]:
    """Returns the page, with each section between the two markers that have its name."""
    page = REFERENCE / file_name
    text = page.read_text()
    for name, written in sections.items():
        begin, end = f"<!-- {name}: written by `make settings-page` -->\n", f"<!-- end of {name} -->\n"
        if begin not in text or end not in text:
            raise ValueError(f"{file_name} needs these lines:\n{begin}{end}")
        text = text.partition(begin)[0] + begin + written + end + text.partition(end)[2]
    return {page: text}


def _table(head: list[str], rows: list[list[str]]) -> str:
    lines = [" | ".join(cell.replace("|", "\\|") for cell in row) for row in (head, ["---"] * len(head), *rows)]
    return "\n" + "".join(f"| {line} |\n" for line in lines) + "\n"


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
    document = json.loads((ROOT / "docs" / "api" / "openapi.json").read_text())
    rows = []
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            (actions,) = re.findall(r"Requires the actions? (.+)\.$", operation["description"])
            rows.append([f"`{path}`", method.upper(), operation["summary"], actions])
    return _table(["Path", "Method", "Purpose", "Required action"], rows)


def _commands() -> dict[str, str]:
    """Returns the help of each server command, without the options that every Django command has."""
    common = {action.dest for action in BaseCommand().create_parser("", "")._actions}
    sections = {}
    for name, app in get_commands().items():
        if name.startswith("orbit_") and name not in INTERNAL_COMMANDS and not app.startswith("orbit_sdk"):
            parser = load_command_class(app, name).create_parser("", name)
            rows = list(_arguments(parser, common))
            table = _table(["Argument", "Meaning"], rows) if rows else "\n"
            sections[name] = f"\n{parser.description}\n{table}"
    return sections


def _arguments(parser: argparse.ArgumentParser, common: set[str], prefix: str = "") -> Iterator[list[str]]:
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for choice in action._choices_actions:
                yield [f"**`{choice.dest}`**", choice.help or ""]
                yield from _arguments(action.choices[choice.dest], common, f"{choice.dest} … ")
        elif action.dest not in common and action.help != argparse.SUPPRESS:
            required = " (required)" if action.required and action.option_strings else ""
            yield [f"`{prefix}{_usage(action)}`{required}", (action.help or "").replace("*", "\\*")]


def _usage(action: argparse.Action) -> str:
    if action.nargs == 0:
        return action.option_strings[0]
    value = action.metavar or "|".join(action.choices or ()) or action.dest.upper()
    return " ".join([*action.option_strings, str(value)])


def _metrics() -> dict[str, str]:
    return {"cluster metrics": _cluster_metrics(), "node metrics": _node_metrics()}


def _cluster_metrics() -> str:
    """Lists the gauges of an empty snapshot. They are built for each scrape, and are in no registry."""
    from tasks_app.api import metrics
    from tasks_app.domain.upkeep.observation import Observation

    empty = Observation(
        taken_at=0, seconds=0, queues=(), tiers=(), starving=(), applications=(), needs=(), drifts=(),
        drift_after="", left_out=0, cut=0, check_at=0, check_faults=0,
    )  # fmt: skip
    with mock.patch("tasks_app.domain.upkeep.observation.latest", return_value=empty):
        gauges = list(metrics.ObservationCollector().collect())
    rows = [[f"`{gauge.name}`", _labels(gauge), gauge.documentation] for gauge in gauges]
    return _table(["Metric", "Labels", "Meaning"], rows)


def _node_metrics() -> str:
    from prometheus_client.metrics import MetricWrapperBase

    declared = [value for module in METRIC_MODULES for value in vars(import_module(module)).values()]
    rows = []
    for metric in dict.fromkeys(value for value in declared if isinstance(value, MetricWrapperBase)):
        (family,) = metric.describe()
        name = f"{family.name}_total" if family.type == "counter" else family.name
        rows.append([f"`{name}`", family.type, _labels(metric), family.documentation])
    return _table(["Metric", "Type", "Labels", "Meaning"], rows)


def _labels(metric: object) -> str:
    return ", ".join(f"`{label}`" for label in vars(metric)["_labelnames"])


def main() -> None:
    if find_spec("prometheus_client"):
        os.environ.setdefault("ORBIT_DEBUG", "1")
        os.environ.setdefault("DJANGO_SETTINGS_MODULE", "orbit_project.settings")
        django.setup()
        written = pages()
    else:  # The environment of `make docs` cannot load the server.
        written = _pages_without_server()
    for page, text in written.items():
        page.write_text(text)


if __name__ == "__main__":
    main()
