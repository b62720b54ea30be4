"""Annotated arguments and results keep their types through a real `manage.py orbit`."""

from contextlib import ExitStack

import pytest

from tests.support.databases import private_database
from tests.support.fixtures import copy_schema
from tests.support.sdk.node_project import TASKS, create_orbit_database, project_on

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.timeout(900)]

BILLING = """
import asyncio
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from uuid import UUID

@dataclass
class Invoice:
    id: UUID
    due: date
    amount: Decimal

INVOICE = Invoice(UUID(int=1), date(2030, 1, 2), Decimal("1.10"))

@task(process=True)
def bill(key: UUID, due: date, amount: Decimal) -> Invoice:
    Path("bank-is-open").stat()
    return Invoice(key, due, amount)

@task(process=True, atomic=True)
def total(invoice: Invoice) -> Decimal:
    return invoice.amount * 2

def bill_and_replay():
    first = asyncio.run(bill.aenqueue(INVOICE.id, INVOICE.due, amount=INVOICE.amount)).wait(200)
    Path("bank-is-open").touch()
    replay = bill.get_backend().client.replay_task("again", first.metadata["task_id"])
    invoice = bill.get_result(replay.task_id).wait(200).return_value
    return first.status, invoice == INVOICE, repr(total.enqueue(invoice).wait(200).return_value)
"""


def test_types_survive_aenqueue_a_process_and_a_replay(tmp_path):
    with private_database("typed_values") as url, ExitStack() as stack:
        project = project_on(url, tmp_path, stack)
        (tmp_path / "jobs/tasks.py").write_text(TASKS + BILLING)
        create_orbit_database(url)
        copy_schema(project.database_url)
        project.manage("migrate")
        web = project.web()
        project.start("orbit").wait_until_ready()

        assert web("sys.modules['jobs.tasks'].bill_and_replay()") == ["FAILED", True, "Decimal('2.20')"]
