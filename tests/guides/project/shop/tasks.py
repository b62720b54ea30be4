"""The tasks of the guides, and what they leave to the reader. Mocks stand for external systems."""

import sys
import textwrap
from types import ModuleType, SimpleNamespace
from unittest.mock import AsyncMock, Mock

from requests import Response

from orbit_sdk import AsyncOrbitClient, OrbitClient, Unknown
from orbit_sdk.contrib.django import task
from shop.models import Account, Export, Order, Withdrawal
from tests.guides.examples import RECIPE_FILES, define, guide

ORDER_WITHOUT_ANSWER, ORDER_WITH_BAD_CARD = -1, -2
CENTS_OF_CANCELED_CLOSING = 13
client_from_import = OrbitClient.from_env()


class CardDeclined(Exception):
    pass


def charge_at_bank(reference):
    if reference in (ORDER_WITHOUT_ANSWER, ORDER_WITH_BAD_CARD):
        raise TimeoutError if reference == ORDER_WITHOUT_ANSWER else CardDeclined
    return "paid"


def response(status):
    made = Response()
    made.status_code, made._content = int(status), b"{}"
    return made


bank = SimpleNamespace(
    charge=charge_at_bank, pay=lambda pk, cents: print("paid out", cents), find=lambda reference: Mock(id="R-77")
)
globals().update(
    Order=Order,
    Export=Export,
    write_file=Mock(side_effect=OSError("the disk is full")),
    print=lambda *words: sys.stdout.writelines([" ".join(map(str, words)) + "\n"]),  # No log line can split this.
    load_item_ids=lambda order_id: [1, 2],
    write_page=lambda page: print("wrote page", page),
    export_one=lambda pk: None,
    charge_card=charge_at_bank,
    charge_wallet=lambda order: "wallet",
    try_to_book_flight=lambda trip: None,
    cancel_hotel=lambda hotel: print("canceled", hotel),
    is_ready=lambda job: False,
)


def empty_account(pk):
    cents = Account.objects.get(pk=pk).balance
    Account.objects.filter(pk=pk).update(balance=0)
    if cents == CENTS_OF_CANCELED_CLOSING:
        (running,) = client_from_import.list_tasks(handler="shop.tasks.close_account", states=["RUNNING"])
        client_from_import.cancel_task(running.task_id, running.revision)
    return cents


def debit(pk):
    withdrawal = Withdrawal.objects.get(pk=pk)
    Account.objects.filter(pk=withdrawal.account_id).update(balance=withdrawal.account.balance - withdrawal.cents)
    Withdrawal.objects.filter(pk=pk).update(status="debited")


@task
def send_receipt(pk):
    print("receipt for", pk)


@task
def send_reminder(pk): ...


@task
def print_label(item):
    return f"label {item}"


@task(queue_name="mail")
def bounce():
    raise ValueError("no such address")


@task(takes_context=True)
def undecided(context):
    if context.attempt == 1:
        raise Unknown("no answer")


@task(backend="strict")
def urgent(): ...


@task(atomic=True, process=True)
def use_clients():
    with OrbitClient.from_env() as client:
        return [one.get_queue("mail").name for one in (client, client_from_import)]


@task
async def use_async_client():
    async with AsyncOrbitClient.from_env() as client:
        return (await client.get_queue("mail")).name


def module(name, page, *parts, **options):
    """Another module, for examples that name their file or reuse a function's name."""
    made = sys.modules[f"shop.{name}"] = ModuleType(f"shop.{name}")
    vars(made).update({key: value for key, value in globals().items() if not key.startswith("__")})
    define(vars(made), page, *parts, **options)
    return made


def workflow(signature, page, part, returns="None"):
    """Defines a task whose body is an example."""
    body = textwrap.indent(f"{guide(page).code(part)}return {returns}", "    ")
    exec(f"@task(steps=True, takes_context=True)\ndef {signature}:\n{body}", globals())


sys.modules["httpx"] = SimpleNamespace(AsyncClient=lambda: AsyncMock(**{"head.return_value": response(204)}))
define(globals(), "defining-tasks", "send_mail(", "def check_link", "def invoice(order_id)", "def confirm_all")
del sys.modules["httpx"]
define(globals(), "atomic-tasks", "def credit", "def close_account", "def withdraw")
define(globals(), "debounce", "def reindex")
define(globals(), "failed-tasks", "def build_export")
define(globals(), "fairness", "def import_row")
define(globals(), "queues-and-limits", "def send_newsletter", "def sync_account", "def push_contact")
define(globals(), "results", "def export(")
define(globals(), "schedules", "def purge_sessions", "def sync_stock", "def build_report")
define(globals(), "schedules", "def delete_abandoned_orders")
define(globals(), "sequences", "def apply_event", "def set_topic")
define(globals(), "steps", "def fulfil(context", until="result_id =")
define(globals(), "tags", "def pack")
define(globals(), "unknown-outcomes", "def find_charge", "def charge_settled")
workflow("pay(context, order)", "steps", "except CardDeclined", "payment")
workflow("ask(context, order_id)", "unknown-outcomes", "payment_id =", "payment_id")
workflow("book(context, trip, hotel)", "workflow-patterns", "book flight")
workflow("reserve_seat(context, trip, hotel)", "workflow-patterns", "reserve seat")
workflow("decide(context, hotel)", "workflow-patterns", "decision =")
workflow("poll(context, job)", "workflow-patterns", "poll {number}")
workflow("load(context, order_id)", "steps", "retry=10", "items")
workflow("remind(context, order_id)", "workflow-patterns", "reminder {number}", "[number, answer]")
workflow("review(context)", "workflow-patterns", "draft =", "number")
define(globals(), "workflow-patterns", "def watch", "def request_approval")

exec((RECIPE_FILES / "imports/shop/order_files.py").read_text(), vars(module("order_files", "imports")))
define(globals(), "imports", "def import_orders")
canceling = module("canceling", "cancel-and-replay", "def export")
typed = module("typed", "defining-tasks", "TaskContext", until="invoice.enqueue")
renamed = module("renamed", "defining-tasks", "aliases=")
keyed = module("keyed", "idempotency", "def confirm", "def sync_account")
retried = module(
    "retried", "retries", "fetch_rates", "sync_customer", "send_receipt", "upload_invoice", "refresh_stock"
)
retried.requests = SimpleNamespace(  # A task's argument is the status that it receives.
    get=lambda url, timeout: response(url[-3:]), post=lambda url, json, timeout: response(json["order"])
)
module("middleware", "middleware", "def log_duration")
