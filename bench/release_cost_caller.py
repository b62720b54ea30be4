"""Runs plain tasks for `bench.release_cost`, with the server and test factories that PYTHONPATH selects."""

from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

import django
from django.core.management import call_command

django.setup()
call_command("migrate", verbosity=0)

# The package had another place in the last release.
queries = "tasks_app.domain.queries" if find_spec("tasks_app.domain.queries") else "tasks_app.domain.tasks.queries"
reads = import_module(f"{queries}.reads")
factories = import_module("tests.tasks_app.factories")
query_costs = import_module("tests.support.domain.query_costs")
tenant = factories.make_tenant()


def run(tasks: int, report: str | None = None) -> None:
    """Accepts, claims, starts, finishes and reads the tasks, and writes their number of statements to `report`."""
    with query_costs.statements() as sent:
        for _ in range(tasks):
            offer = factories.running(tenant)
            factories.finish(offer)
            assert reads.get(tenant.principal, offer.task.task_id).state == "SUCCEEDED"
    if report:
        checkout = Path(str(import_module("tasks_app").__file__)).parents[1]
        Path(report).write_text(f"{len(sent) / tasks:.2f} statements per task in {checkout}")
