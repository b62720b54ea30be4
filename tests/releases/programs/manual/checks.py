"""One function for each page. `shop` has the names that its examples define. Mocks stand for external systems.

Examples that make their own client use a real server. The others use the in-memory one, whose clock can be moved.
"""

import asyncio
import json
import sys
import unittest
from datetime import timedelta
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock, call

import requests
from django.core import mail
from django.test import override_settings
from django.utils import timezone, translation

from manual.models import Account, Order
from manual.page import blocks, equal, settle, while_working
from orbit_sdk import OrbitClient, SubmitTask
from orbit_sdk.testing import orbit_in_memory

DAY = 86_400


def assume_bank(page):
    bank = Mock(**{"charge.return_value": "paid", "pay.return_value": None, "ship.return_value": None})
    page.assume(bank=bank, warehouse=bank, load_item_ids=lambda order_id: [1, 2])
    page.execute("@task\ndef print_label(item): return f'label {item}'")
    return bank


def response(status):
    made = requests.Response()
    made.status_code = status
    return made


def succeeded_within(orbit, seconds):
    orbit.run_pending()
    orbit.advance(seconds)
    orbit.run_pending()
    return {task.handler.removeprefix("shop.tasks.") for task in orbit.list_tasks() if task.state == "SUCCEEDED"}


def readme(page, shop):
    bank = assume_bank(page)
    page.assume(INSTALLED_APPS=[], urlpatterns=[])
    page.run(0, 1)
    with override_settings(TASKS=shop.TASKS), orbit_in_memory() as orbit:
        page.run(3, 5)
        equal(while_working(orbit, lambda: page.run(4)), "5\n")
        result = shop.fulfil.enqueue(7)
        orbit.run_pending()
        equal(bank.mock_calls, [call.charge(7)])
        result.signal("approved")
        equal(settle(orbit, result).state, "SUCCEEDED")
        equal(bank.mock_calls, [call.charge(7), call.ship(7)])


def atomic_tasks(page, shop):
    bank = assume_bank(page)
    page.assume(receipts=[], empty_account=lambda pk: Account.objects.get(pk=pk).balance)
    page.execute("@task\ndef send_receipt(pk): receipts.append(pk)")
    page.run(0, 1)
    account = Account.objects.create().pk
    with orbit_in_memory() as orbit:
        equal(settle(orbit, shop.credit.enqueue(account, 500)).state, "SUCCEEDED")
        equal(settle(orbit, shop.close_account.enqueue(account)).state, "SUCCEEDED")
    equal((shop.receipts, bank.mock_calls), ([account], [call.pay(account, 500)]))


def cancel_and_replay(page, shop):
    written = []
    page.assume(tomorrow=timezone.now() + timedelta(days=1), user=shop.order, write_page=written.append)
    page.execute("@task\ndef send_reminder(pk): ...")
    with orbit_in_memory() as orbit:
        page.run(0, 1)
        shop.export.enqueue(2)
        equal((settle(orbit, shop.result).state, written), ("CANCELED", [0, 1]))
    with OrbitClient.from_env() as client:
        page.assume(result=SimpleNamespace(id=client.submit_task("old", SubmitTask("default", "old", None)).task_id))
        client.cancel_task(shop.result.id, client.get_task(shop.result.id).revision)
        page.run(2)
        equal(client.get_task(shop.accepted.task_id).state, "READY")


def debounce(page, shop):
    for number, expected in ((1, blocks(page.path, "text")[0]), (2, "product 1: Black tea\n")):
        with orbit_in_memory() as shop.orbit:
            page.run(0, number)
            equal(page.execute("orbit.run_pending(); orbit.advance(5); orbit.run_pending()"), expected)
    equal(page.run(3), "product 1: Green tea\n")


def defining_tasks(page, shop):
    sys.modules["httpx"] = SimpleNamespace(AsyncClient=AsyncMock)
    page.run(0, 2, 3, 4, 5)
    shop.client.head.return_value = response(204)
    with orbit_in_memory() as orbit:
        equal(while_working(orbit, lambda: page.run(1)), "SUCCESSFUL\n")
        equal(settle(orbit, shop.check_link.enqueue("https://shop.example")).result, 204)
        equal(settle(orbit, shop.invoice.enqueue(1)).resource_key, "order-1")
        settle(orbit, shop.confirm_all.enqueue([shop.order.pk]))
        equal([message.body for message in mail.outbox], ["Total: 50"] * 2)
        equal(while_working(orbit, lambda: page.run(6), shop.app), "sent Hello to a@example.com\n")
    shop.__name__ = "shop.revised"  # The next examples define the same names again.
    sys.modules[shop.__name__] = shop
    with orbit_in_memory() as orbit:
        while_working(orbit, lambda: page.run(8))
        equal(settle(orbit, shop.invoice.enqueue(2)).result, "invoices/2.pdf")
        page.run(9)
        queued = SubmitTask("default", "shop.tasks.send_confirmation", {"args": [1], "kwargs": {}})
        accepted = orbit.submit_task("renamed", queued)
        orbit.run_pending()
        equal(orbit.get_task(accepted.task_id).state, "SUCCEEDED")
    equal(page.run(7), "{'pdf': 'invoices/4711.pdf'}\n")


def fairness(page, shop):
    with orbit_in_memory() as shop.orbit:
        page.run(0, 1)
        equal([page.execute("orbit.run_pending()")], blocks(page.path, "text"))
    equal(page.run(2), "customer:42 3 0 0 None\n")


def idempotency(page, shop):
    with orbit_in_memory() as orbit:
        page.run(1, 0, 2)
        equal(shop.confirm.enqueue(4711).id, shop.first.id)
        for account in (1, 1, 2):
            shop.sync_account.enqueue(account)
        equal(orbit.run_pending(), 3)
    first = page.run(3)
    equal((len(first.strip()), page.run(3)), (32, first))
    equal(page.run(4), "ACCEPTED\n" * 3)


def middleware(page, shop):
    events = []
    page.assume(SENTRY_DSN="")  # Sentry then sends nothing.
    page.run(0, 1, 2, 3, 4, 5)
    shop.sentry_sdk.get_client().options["before_send"] = lambda event, hint: events.append(event)
    backend = shop.TASKS["default"] | {"BACKEND": "shop.backend.CallerBackend"}
    backend["OPTIONS"]["MIDDLEWARE"] += ["shop.middleware.report_to_sentry", "shop.caller.restore_caller"]
    with override_settings(TASKS={"default": backend}), orbit_in_memory() as orbit:
        page.execute("@task\ndef greet(): return translation.get_language()\n@task\ndef divide(): 1 / 0")
        with translation.override("de"):
            greetings = [shop.greet.enqueue(), *shop.greet.enqueue_many([((), {})])]
        equal([settle(orbit, result).result for result in greetings], ["de", "de"])
        equal(settle(orbit, shop.divide.enqueue()).state, "FAILED")
    equal(events[0]["tags"]["task"], "shop.tasks.divide")


def priorities(page, shop):
    page.borrow("defining-tasks.md", 0)
    page.borrow("defining-tasks.md", 5)
    with orbit_in_memory() as orbit:
        shop.confirm.enqueue(Order.objects.create(total=1).pk)
        page.run(0)
        orbit.run_pending()
        equal([message.body for message in mail.outbox], ["Total: 50", "Total: 1"])
    page.run(1)
    equal(shop.app.client.get_queue("email").weight, 3)


def queues_and_limits(page, shop):
    page.run(0)
    with override_settings(TASKS=shop.TASKS), orbit_in_memory() as orbit:
        page.run(1, 2)
        equal(settle(orbit, shop.send_newsletter.enqueue(1)).queue_id, orbit.get_queue("mail").queue_id)
        equal(settle(orbit, shop.sync_account.enqueue(1)).resource_key, "account-1")


def results(page, shop):
    assume_bank(page)
    exported = []
    page.assume(export_one=exported.append, subscribers=[shop.order])
    page.execute("@task\ndef send_newsletter(pk): return pk")
    with orbit_in_memory() as orbit:
        page.borrow("steps.md", 0)
        equal(page.run(0), "READY\n")
        equal(settle(orbit, shop.result).result["approved_by"], "ada")
        page.run(1, 2, 3, 4, 6)
        equal(settle(orbit, shop.result).result["approved_by"], "policy")
        equal(page.run(5), "")
        equal([settle(orbit, result).result for result in shop.results], [shop.order.pk])
        answer = while_working(orbit, lambda: asyncio.run(shop.export_now(None)))
        equal((json.loads(answer.content), exported), ({"status": "SUCCESSFUL"}, [1, 2, 3]))
        status = shop.export_status(None, shop.export.enqueue([4]).id)
        equal(json.loads(status.content), {"finished": False, "percent": 0, "message": "Waiting"})
        page.borrow("defining-tasks.md", 5)
        handle = shop.send_email.delay("ada")
        orbit.run_pending(shop.app)
        equal(asyncio.run(shop.job_status(handle.id))["result"], "sent Hello to ada")


def retries(page, shop):
    page.run(0, 1, 2, 3, 4)
    page.assume(requests=Mock())
    page.execute("@task\ndef plain(number): 1 / 0")
    for task, status, outcome in (
        (shop.plain, 200, ("FAILED", 1)),
        (shop.fetch_rates, 404, ("FAILED", 1)),
        (shop.fetch_rates, 500, ("FAILED", 5)),
        (shop.send_receipt, 429, ("FAILED", 5)),
        (shop.send_receipt, 500, ("FAILED", 1)),
        *((task, 200, ("SUCCEEDED", 1)) for task in (shop.sync_customer, shop.notify_partner, shop.send_login_code)),
    ):
        shop.requests.get.return_value = shop.requests.post.return_value = response(status)
        with orbit_in_memory() as orbit:
            result = task.enqueue(1)
            states = [settle(orbit, result, after=120).state for _ in range(6)]
            equal((states[-1], result.attempts), outcome)


def schedules(page, shop):
    page.run(1, 2, 3)
    shop.test_sessions_are_purged()
    customer = SimpleNamespace(pk=1, timezone="Europe/Berlin")
    with orbit_in_memory() as orbit:
        shop.subscribe(customer)
        equal(succeeded_within(orbit, 8 * DAY), {"sync_stock", "build_report"})
        shop.unsubscribe(customer)
    page.run(0)
    with orbit_in_memory() as orbit:
        assert "refresh_prices" in succeeded_within(orbit, 301)
    page.run(4, 5)
    equal(shop.client.get_plan(shop.plan.plan_id).active_version, 2)


def steps(page, shop):
    bank = assume_bank(page)
    with orbit_in_memory() as orbit:
        page.run(0)
        done = settle(orbit, shop.fulfil.get_result(shop.result_id))
        equal(done.result, {"payment": "paid", "labels": ["label 1", "label 2"], "approved_by": "ada"})
        bank.charge.assert_called_once()
        page.assume(CardDeclined=ValueError, charge_wallet=lambda order: "wallet", order=1)
        bank.charge.side_effect = ValueError
        equal(settle(orbit, page.workflow(2, "payment").enqueue()).result, "wallet")
        page.borrow("defining-tasks.md", 5)
        page.execute("@app.task\ndef price(line): return line * 10\n@app.task\ndef total(prices): return sum(prices)")
        page.run(3)
        orbit.run_pending(shop.app)
        equal(shop.handle.get(timeout=1), 30)
    equal(page.run(1), "charged for order 4711\nmailed that payment-4711 came in\n{'charge': 'payment-4711'}\n")


def testing(page, shop):
    bank = assume_bank(page)
    page.borrow("defining-tasks.md", 0)
    with orbit_in_memory() as orbit:
        page.borrow("steps.md", 0)
        orbit.run_pending()
    bank.reset_mock()
    page.run(0, 1, 2, 3)
    bank.charge.assert_called_once()
    assert unittest.TextTestRunner().run(unittest.TestSuite([shop.ConfirmTests("test_sends_one_mail")])).wasSuccessful()
    shop.test_succeeds_after_a_retry()
    shop.test_render()


def unknown_outcomes(page, shop):
    bank = assume_bank(page)
    bank.charge.side_effect = TimeoutError
    bank.find.return_value.id = "R-77"
    page.run(0, 2)
    page.assume(charge_card=shop.charge.func, order_id=1)
    with orbit_in_memory() as orbit:
        for result in (shop.charge.enqueue(1), page.workflow(1, "payment_id").enqueue()):
            orbit.run_pending()
            equal(settle(orbit, result, after=600).result, "R-77")
        equal(bank.charge.call_count, 2)
        settle(orbit, shop.charge_settled.enqueue(shop.order.pk, "SUCCEEDED", "R-77"))
    equal(Order.objects.values_list("payment", "receipt").get(), ("PAID", "R-77"))


def workflow_patterns(page, shop):
    cancelled = []
    page.assume(trip=1, hotel="Ritz", job=1, try_to_book_flight=lambda trip: None, cancel_hotel=cancelled.append)
    page.assume(timedelta=timedelta, is_ready=Mock(side_effect=[False, True]))
    with orbit_in_memory() as orbit:
        sold_out, undecided = page.workflow(0).enqueue(), page.workflow(1).enqueue()
        polling = page.workflow(2, "number").enqueue()
        equal(settle(orbit, sold_out).result, {"booked": False})
        equal((settle(orbit, polling, after=301).result, cancelled), (1, ["Ritz"]))
        equal((settle(orbit, undecided, after=2 * DAY).result, cancelled), ({"booked": False}, ["Ritz"] * 2))
