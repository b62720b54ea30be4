# A test may join this source with others, which define or use some of its names.
# ruff: noqa: F821
import asyncio
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from uuid import UUID

import pydantic


class Customer(pydantic.BaseModel):
    since: date


@dataclass
class Invoice:
    id: UUID
    due: date
    amount: Decimal
    customers: frozendict[str, Customer]


INVOICE = Invoice(UUID(int=1), date(2030, 1, 2), Decimal("1.10"), frozendict(ada=Customer(since=date(2020, 1, 2))))


@task(process=True)
def bill(key: UUID, due: date, amount: Decimal) -> Invoice:
    Path("bank-is-open").stat()
    return Invoice(key, due, amount, INVOICE.customers)


@task(process=True, atomic=True)
def total(invoice: Invoice) -> Decimal:
    return invoice.amount * 2


def bill_and_replay():
    first = asyncio.run(bill.aenqueue(INVOICE.id, INVOICE.due, amount=INVOICE.amount)).wait(200)
    Path("bank-is-open").touch()
    replay = bill.get_backend().client.replay_task("again", first.metadata["task_id"])
    invoice = bill.get_result(replay.task_id).wait(200).return_value
    return first.status, invoice == INVOICE, repr(total.enqueue(invoice).wait(200).return_value)
