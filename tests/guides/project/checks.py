"""One function for each guide, which runs its examples and checks what the page promises."""

import asyncio
import json
import logging
import subprocess
import sys
import traceback
import unittest
from contextlib import redirect_stdout, suppress
from datetime import timedelta
from types import SimpleNamespace
from unittest.mock import Mock, patch

import mail
import shop
from django.conf import settings
from django.contrib.auth.models import AnonymousUser
from django.core import mail as django_mail
from django.core.files.base import ContentFile
from django.core.files.storage import default_storage
from django.core.handlers.base import BaseHandler
from django.db import connection
from django.http import Http404
from django.template import Context, Engine
from django.test import RequestFactory, override_settings
from django.utils import timezone
from reader import (
    SECONDS,
    Reader,
    as_in_a_test_case,
    contains,
    ended,
    equal,
    orbit,
    orbit_cli,
    paused,
    sent,
    wait_for_outbox,
    worker_lines,
)
from shop import tasks, views
from shop.models import Account, Export, Order, Withdrawal

from orbit_sdk import Fail, FailedPrecondition, StartRate, SubmitTask, Unknown
from orbit_sdk.contrib.django.worker.execution import handler_for
from orbit_sdk.testing import orbit_in_memory, run_handler
from orbit_sdk.worker.outcomes import Died
from tests.guides import examples
from tests.support.waiting import eventually

TOMORROW = timezone.now() + timedelta(days=1)
PRUNED_ID = "0" * 32
check = unittest.TestCase()


def main(pages):
    """Prints a line for each guide, with the error of its check and the examples that did not run."""
    for name in pages:
        page, error = Reader(name), ""
        try:
            with redirect_stdout(sys.stderr):
                globals()[name.replace("-", "_")](page)
        except Exception, SystemExit:
            error = traceback.format_exc()
        print(json.dumps([error, sorted(page.guide.not_run)]), flush=True)


def delayed(task, *args):
    result = task.using(run_after=TOMORROW).enqueue(*args)
    sent(result)
    return result


def succeeded(task_id):
    eventually(lambda: orbit.get_task(task_id).ended, SECONDS)
    task = orbit.get_task(task_id)
    assert task.state == "SUCCEEDED", task
    return task


def passes(test_case):
    wait_for_outbox()  # The in-memory Orbit would take its entries.
    django_mail.outbox = []
    with override_settings(EMAIL_BACKEND="django.core.mail.backends.locmem.EmailBackend"):
        done = unittest.defaultTestLoader.loadTestsFromTestCase(test_case).run(unittest.TestResult())
    assert done.testsRun
    equal(done.errors + done.failures, [])


def request_of(user_id, **data):
    request = RequestFactory().post("/", data)
    request.user = SimpleNamespace(pk=user_id, is_authenticated=True, has_perms=lambda names: True)
    return request


def check_retry_after(task, method, *args):
    """An empty header holds the queue for 30 seconds. A malformed one uses an attempt, and holds nothing."""
    for header, is_held in (("", True), ("soon", False)):
        refused = Mock(status_code=429, headers={"Retry-After": header})
        requests = SimpleNamespace(**{method: Mock(return_value=refused)})
        with as_in_a_test_case(), orbit_in_memory() as memory, patch.dict(task.func.__globals__, requests=requests):
            result = task.enqueue(*args)
            memory.run_pending()
            result.refresh()
            held_until = memory.get_queue(memory.get_task(result.id).queue_id).held_until
            errors = [error.exception_class.__name__ for error in result.errors]
            equal((held_until is not None, errors), (is_held, [] if is_held else ["ConfigError"]))


def atomic_tasks(page):
    account = Account.objects.create().pk
    ended(tasks.credit.enqueue(account, 500))
    ended(tasks.close_account.enqueue(account))
    equal(worker_lines("receipt for") + worker_lines("paid out"), f"receipt for {account}\npaid out 500\n")
    unpaid = Account.objects.create(balance=tasks.CENTS_OF_CANCELED_CLOSING)
    closing = ended(tasks.close_account.enqueue(unpaid.pk), "CANCELED")
    unpaid.refresh_from_db()
    equal((unpaid.balance, [task.task_id for task in orbit.list_tasks(stopped=True)]), (0, [closing.task_id]))
    orbit.dismiss_task(closing.task_id, closing.revision, "Paid by hand")
    check_withdrawal(replays_first=False, balance=500, payments=0)
    check_withdrawal(replays_first=True, balance=0, payments=1)


def check_withdrawal(*, replays_first, balance, payments):
    """Cancels a withdrawal during its debit, and replays it before or after the refund has run."""
    debit = tasks.debit

    def debit_and_cancel(pk):
        debit(pk)
        running = memory.get_task(result.id)
        memory.cancel_task(running.task_id, running.revision)
        if replays_first:  # This keeps the refund from starting.
            memory.pause_queue("default")

    with as_in_a_test_case(), orbit_in_memory() as memory, patch.object(tasks, "bank") as bank:
        account = Account.objects.create(balance=500)
        result = tasks.withdraw.enqueue(Withdrawal.objects.create(account=account, cents=500).pk)
        with patch.object(tasks, "debit", debit_and_cancel):
            memory.run_pending()
        equal((memory.get_task(result.id).state, list(memory.list_tasks(stopped=True))), ("CANCELED", []))
        memory.replay_task("again", memory.get_task(result.id).task_id, priority=9)
        memory.resume_queue("default")
        memory.run_pending()
        account.refresh_from_db()
        equal([task.state for task in memory.list_tasks(handler="shop.tasks.refund")], ["SUCCEEDED"])
        equal((account.balance, bank.pay.call_count), (balance, payments))


def cancel_and_replay(page):
    page.run("result.cancel", tomorrow=TOMORROW, user=page["order"])
    equal(page["result"].wait(SECONDS).status, "FAILED")
    ended(tasks.canceling.export.enqueue(2))
    equal(worker_lines("wrote page", 2), "wrote page 0\nwrote page 1\n")
    reminder = delayed(tasks.send_reminder, 1)
    contains(page.command("task cancel ID", ID=reminder.id), "CANCELED")
    contains(page.command("task replay", ID=reminder.id), "replayed as")
    newsletter = delayed(tasks.send_newsletter, 1)
    equal(page.command("--dry-run"), "1 task would be canceled\n")
    page.command("Wrong audience", "--yes")
    ended(newsletter, "CANCELED")

    contains(page.command("dismiss-stopped"), "0 dismissed")
    assert "close_account" not in page.command("list --stopped")

    letter = ended(tasks.bounce.enqueue(), "FAILED").task_id
    contains(page.command("dlq list"), letter)
    for option in ("--limit 10", "--all"):
        with paused("mail"):
            page.command(option)
            (replay,) = orbit.list_tasks(handler="shop.tasks.bounce", states=["READY"])
        equal(orbit.wait_task(replay.task_id, timeout=SECONDS).state, "FAILED")
    contains(page.command("task dismiss ID", ID=replay.task_id), "dismissed")


def debounce(page):
    with paused("default"):
        page.run("Black tea")
    equal(worker_lines("product "), "product 1: Black tea\n")
    (last,) = (task for task in orbit.list_tasks(handler="shop.tasks.reindex") if task.state != "CANCELED")
    assert last.available_at - last.created_at <= timedelta(milliseconds=1), last
    with paused("default"):
        page.run("Coffee")
    equal(sorted(worker_lines("product ", 3).splitlines()[1:]), page.guide.shown_output().splitlines())


def defining_tasks(page):
    equal(page.run("transaction.atomic"), "SUCCESSFUL\n")
    equal(ended(tasks.check_link.enqueue("https://shop.example")).result, 204)
    equal(ended(tasks.invoice.enqueue(99)).resource_key, "order-99")
    options = {"sequence_key": lambda ids: f"export:{ids[0]}", "tags": lambda ids: f"first:{ids[0]}"}
    keyed = ended(tasks.export.using(**options).enqueue([3]))  # The task takes a context.
    equal((keyed.sequence_key, list(keyed.tags)), ("export:3", ["first:3"]))
    ended(tasks.confirm_all.enqueue([page["order"].pk]))
    equal(worker_lines("Total:", 2), "Total: 50\n" * 2)
    page.run("TaskContext", since="invoice.enqueue", invoice=tasks.typed.invoice)
    equal(ended(page["invoice"].enqueue(2)).result, "invoices/2.pdf")
    queued = SubmitTask("default", "shop.tasks.send_confirmation", {"args": [1], "kwargs": {}})
    succeeded(orbit.submit_task("renamed", queued).task_id)
    contains(orbit_cli("doctor"), "derived from the project's secret key")


def fairness(page):
    with paused("imports"):
        page.run("import_row.enqueue")
    equal(worker_lines(r"customer \d", 4), page.guide.shown_output())
    page.command("queue limits")
    page.command("set-key")
    contains(page.command("queue keys"), "customer:42\tno\t3\t6\t100/1m (queue)")
    page.command("pause-key")
    held = tasks.import_row.enqueue(42, 0)
    sent(held)
    page.command("cancel-all")
    ended(held, "CANCELED")
    page.command("resume-key")
    contains(page.command("queue keys"), "customer:42\tno\t3\t6\t100/1m (queue)")


def idempotency(page):
    page.run("first =", confirm=tasks.keyed.confirm)
    equal(tasks.keyed.confirm.enqueue(4711).id, page["first"].id)
    with paused("default"):
        results = [tasks.keyed.sync_account.enqueue(account) for account in (1, 1, 2)]
    equal([result.wait(SECONDS).status for result in results], ["SUCCESSFUL"] * 3)
    equal(len(list(orbit.list_tasks(handler="shop.keyed.sync_account"))), 2)


def middleware(page):
    page.run("sentry_sdk.init", SENTRY_DSN="")  # Sentry then sends nothing.
    ended(result := tasks.print_label.enqueue(1))
    eventually(lambda: "shop.tasks.print_label took" in orbit_cli("task", "logs", result.id), SECONDS)


def priorities(page):
    page.run("priority=50")
    eventually(lambda: len({task.priority for task in orbit.list_tasks(handler="shop.tasks.confirm")}) > 1, SECONDS)
    with paused("mail"):
        sent(tasks.send_newsletter.using(priority=50).enqueue(1))
        eventually(lambda: "mail: P7=1" in page.command("--by-priority"), SECONDS)


def queues_and_limits(page):
    equal(ended(tasks.sync_account.enqueue(1)).resource_key, "account-1")
    equal(orbit.get_queue("mail").start_rate, StartRate(100, per_ms=60_000))
    changed = subprocess.check_output([sys.executable, *page.guide.command("orbit_server").split(), "--json"])
    equal(json.loads(changed)["resource_limit"], 3)
    page.command("--max-running")
    page.command("--start-rate none")
    equal((orbit.get_queue("mail").max_running, orbit.get_queue("mail").start_rate), (10, None))
    page.command("queue pause")
    waiting = tasks.send_newsletter.enqueue(1)
    sent(waiting)
    contains(page.command("task show", ID=waiting.id).lower(), "paused")
    contains(page.command(" status").lower(), "paused")
    page.command("queue resume")
    equal(ended(waiting).queue_id, orbit.get_queue("mail").queue_id)
    orbit_cli("queue", "create", "mail", "--backend", "strict")  # No worker serves it there.
    contains(page.command("queue delete", "--backend", "strict"), "is deleted")
    check_retry_after(tasks.push_contact, "put", 1, "a@example.com")


def results(page):
    contains(("READY\n", "RUNNING\n"), page.run("order.result_id"))
    equal(ended(page["result"]).result["by"], "ada")
    page.run("transaction.atomic")
    equal(ended(page["result"]).result["by"], "policy")
    equal(page.run("result.refusals"), "")
    page.run("enqueue_many", subscribers=[page["order"]])
    ended(*page["results"])
    page.run("def export_status")
    page.run("def export_now")
    equal(json.loads(asyncio.run(page["export_now"](None)).content), {"status": "SUCCESSFUL"})
    ended(export := tasks.export.using(tags="user:5").enqueue([4]))
    finished = {"finished": True, "percent": 100, "message": "1 of 1"}
    eventually(lambda: json.loads(views.export_status(request_of(5), export.id).content) == finished, SECONDS)
    for user_id, result_id in ((6, export.id), (5, "missing"), (5, PRUNED_ID), (5, page["result"].id)):
        check.assertRaises(Http404, views.export_status, request_of(user_id), result_id)
    anonymous = request_of(None)
    anonymous.user = AnonymousUser()
    with override_settings(ROOT_URLCONF="shop.views", ALLOWED_HOSTS=["testserver"]):
        equal(views.export_status(anonymous, export.id).status_code, 302)
    with as_in_a_test_case(), orbit_in_memory() as memory:
        interrupted = tasks.export.using(tags="user:5").enqueue([4])
        with patch.object(tasks, "export_one", side_effect=[Died, None]) as export_one:
            for _ in range(2):
                memory.run_pending()
                memory.advance(60)
        equal(export_one.call_count, 2)
        equal(json.loads(views.export_status(request_of(5), interrupted.id).content), finished)


def tags(page):
    page.run("def my_jobs")
    template = Engine().from_string(page.guide.code("<ul>"))
    page.names.update(redirect=str, render=lambda request, template, context: context["jobs"])
    request = request_of(7, id=[1, 2])
    page["start_export"](request)
    (job,) = page["my_jobs"](request)
    equal((job.args, job.tags), ([["1", "2"]], ("user:7",)))
    ended(job)
    contains(template.render(Context({"jobs": page["my_jobs"](request)})), "Successful")
    sent(canceled := delayed(tasks.export.using(tags="user:7"), []))
    canceled.cancel()
    original = ended(canceled, "CANCELED")
    contains(template.render(Context({"jobs": page["my_jobs"](request)})), "Canceled")
    replay = orbit.replay_task("my-jobs", original.task_id)
    equal([one.metadata["task_id"] for one in page["my_jobs"](request)], [replay.task_id, sent(job).task_id])
    with as_in_a_test_case(), orbit_in_memory() as memory, patch.object(tasks, "export_one", side_effect=Unknown("?")):
        page["start_export"](request_of(8, id=1))
        memory.run_pending()
        shown = template.render(Context({"jobs": page["my_jobs"](request_of(8))}))
        equal(("Interrupted" in shown, "Running" in shown), (True, False))
    packing = delayed(tasks.pack, page["order"].pk)
    page.run("cancel_all")
    ended(packing, "CANCELED")


def sequences(page):
    page.run("def provider_webhook", has_valid_signature=lambda request: True)
    for delivery, number in enumerate([1, 2, 1, 3]):
        event = {"id": number, "type": "paid", "customer": 7, "delivery": delivery}
        equal(page["provider_webhook"](RequestFactory().post("/", event, "application/json")).status_code, 204)
    equal(worker_lines("applying", 3), "applying 1 paid\napplying 2 paid\napplying 3 paid\n")
    for invalid in ("a b", "é"):
        request = RequestFactory().post("/", event | {"id": invalid}, "application/json")
        check.assertRaisesRegex(Exception, "ASCII", page["provider_webhook"], request)
    equal(ended(tasks.set_topic.enqueue(1, "Hello")).sequence_on_failure, "continue")


def failed_tasks(page):
    tasks.build_export.using(retry=1).enqueue(Export.objects.create().pk)
    delayed(tasks.build_export, Export.objects.create().pk).cancel()
    eventually(lambda: Export.objects.filter(status="failed").count() == 2, SECONDS)
    equal([export.reason for export in Export.objects.order_by("pk")], ["the disk is full", "CANCELED"])


def imports(page):
    name = default_storage.save("orders.csv", ContentFile("email,total\n" + "a@example.com,5\n" * 501))
    ended(result := tasks.import_orders.enqueue(name, "ada@example.com"))
    equal((result.return_value, result.child_counts().succeeded), ("The file was imported.", 2))
    worker_lines("Subject: Your import has ended")
    with as_in_a_test_case(), orbit_in_memory() as memory:
        tasks.import_orders.enqueue(name, "ada@example.com")
        with patch.object(Order, "save", side_effect=[Fail("BROKEN", "a bad row"), *[None] * 500]):
            memory.run_pending()
        for handler in ("shop.tasks.import_part", "shop.tasks.import_orders"):  # The clock does not move.
            (failed,) = memory.list_tasks(handler=handler, states=["FAILED"])
            replay = memory.replay_task(handler, failed.task_id)
            memory.run_pending()
            equal(memory.get_task(replay.task_id).state, "SUCCEEDED")
    for part in ("def show_import", "<progress"):  # These need a login. tests/recipes/test_imports.py runs them.
        page.guide.code(part)


def retries(page):
    guide = tasks.retried
    for task in (guide.fetch_rates, guide.sync_customer, guide.upload_invoice, guide.refresh_stock):
        ended(task.enqueue(200))
    equal(ended(guide.fetch_rates.enqueue(404), "FAILED").error.code, "NO_SUCH_CURRENCY")
    equal(guide.send_receipt.enqueue(500).wait(SECONDS).attempts, 1)
    later = [task.enqueue(503) for task in (guide.fetch_rates, guide.send_receipt)]
    eventually(lambda: all(sent(result).state == "SCHEDULED" for result in later), SECONDS)
    snoozed = guide.fetch_rates.enqueue(429)
    eventually(lambda: sent(snoozed).state == "SCHEDULED", SECONDS)
    task = sent(snoozed)
    orbit.cancel_task(task.task_id, task.revision)
    held_until = orbit.get_queue(task.queue_id).held_until
    orbit.lift_hold(task.queue_id)
    equal(held_until, task.available_at)
    check_retry_after(guide.fetch_rates, "get", "EUR")


def schedules(page):
    name, customer = "shop.tasks.purge_sessions", SimpleNamespace(pk=1, timezone="Europe/Berlin")
    tasks.subscribe(customer)
    declared = (name, "refresh_prices", "sync_stock:eu", "sync_stock:us", "build_report:customer-1")
    eventually(lambda: all(one in page.command("plan list") for one in declared), SECONDS)
    tasks.unsubscribe(customer)
    eventually(lambda: "customer-1" not in page.command("plan list"), SECONDS)
    contains(page.command("plan show", NAME=name), ":default")
    page.command("plan pause")
    page.command("plan resume")
    triggered = succeeded(page.command("plan trigger").split()[-1])
    contains(page.command("plan firings"), triggered.task_id)
    tasks.subscribe(customer)
    eventually(lambda: "customer-1" in page.command("plan list"), SECONDS)
    contains(page.command("plan delete", NAME="shop.tasks.build_report:customer-1"), "is deleted")


def sensitive_tasks(page):
    shown = page.command("task show", delayed(tasks.send_reminder.using(sensitive=True), "a secret").id)
    contains(shown, "send_reminder")
    assert "a secret" not in shown


def steps(page):
    page.run("def fulfil(context", since="result_id =")
    page.run("get_result(result_id).signal")
    done = ended(tasks.fulfil.get_result(page["result_id"]))
    equal(done.result, {"payment": "paid", "labels": ["label 1", "label 2"], "decision": "approved", "by": "ada"})
    attempts = tasks.fulfil.get_result(page["result_id"]).attempts
    assert attempts > 1, done
    equal(done.retry["max_attempts"], 3 + attempts - 1)
    page.run("get_result(result_id).signal")  # A repeated signal raises nothing.
    check.assertRaises(FailedPrecondition, tasks.fulfil.get_result(page["result_id"]).signal, "rejected")
    equal(ended(tasks.load.enqueue(1)).result, [1, 2])
    equal(ended(tasks.pay.enqueue(tasks.ORDER_WITH_BAD_CARD)).result, "wallet")
    unknown = ended(tasks.fulfil.enqueue(tasks.ORDER_WITHOUT_ANSWER), "UNKNOWN")
    contains(page.command("task show", ID=unknown.task_id), "python manage.py orbit_cli task reconcile")
    page.command("task reconcile", ID=unknown.task_id, replacing={"3": unknown.revision})
    page.command("task signal", unknown.task_id, "approved", "--payload", '{"by": "bob"}')
    equal(succeeded(unknown.task_id).result["payment"], {"id": "R-77"})


def testing(page):
    with as_in_a_test_case(), orbit_in_memory() as memory, check.assertLogs() as logs:
        retried = tasks.apply_event.enqueue(7, {})
        memory.run_pending()
        equal(memory.get_task(retried.id).state, "SCHEDULED")
    contains("".join(logs.output), "Traceback")
    with as_in_a_test_case():
        page.run("list_halted_sequences", orbit_in_memory=orbit_in_memory)
    with as_in_a_test_case():
        page.run("order_id=22", orbit_in_memory=orbit_in_memory)
    with as_in_a_test_case():
        page.run("die_before_report", orbit_in_memory=orbit_in_memory)
    with as_in_a_test_case():
        equal(page.run("reindex"), "product 1: Green tea\n")
    page.run("test_sessions_are_purged")
    with as_in_a_test_case():
        page["test_sessions_are_purged"]()
    page.run("class ConfirmTests")
    passes(page["ConfirmTests"])

    exec((examples.RECIPE_FILES / "tests.py").read_text(), page.names)
    loader = ("django.template.loaders.locmem.Loader", {"shop/my_jobs.html": examples.guide("tags").code("<ul>")})
    templates = [{"BACKEND": "django.template.backends.django.DjangoTemplates", "OPTIONS": {"loaders": [loader]}}]
    for name in ("ImportTests", "WebhookTests", "RateLimitTests", "NightlyTests", "ApprovalTests", "MyJobsTests"):
        with override_settings(ROOT_URLCONF="shop.views", TEMPLATES=templates):
            passes(page[name])


def unknown_outcomes(page):
    asked = [task.enqueue(tasks.ORDER_WITHOUT_ANSWER) for task in (tasks.charge, tasks.ask)]
    equal([succeeded(sent(result).task_id).result for result in asked], ["R-77"] * 2)
    ended(tasks.charge_settled.enqueue(page["order"].pk, "SUCCEEDED", "R-77"))
    page["order"].refresh_from_db()
    equal((page["order"].payment, page["order"].receipt), ("PAID", "R-77"))

    first, second = (ended(tasks.undecided.enqueue(), "UNKNOWN") for _ in range(2))
    contains(page.command("task list"), first.task_id)
    contains(page.command("task attempts", ID=first.task_id), "UNKNOWN")
    contains(page.command("task show", ID=first.task_id), "revision")
    page.command("task reconcile ID", ID=first.task_id, replacing={"3": first.revision})
    equal(succeeded(first.task_id).result, "R-77")
    (incident,) = (line.split()[0] for line in page.command("task unknown").splitlines() if "undecided" in line)
    page.command("reconcile-all", "--yes", ID=incident, replacing={"shop.tasks.charge": "shop.tasks.undecided"})
    succeeded(second.task_id)


def webhooks(page):
    library = sys.modules["standardwebhooks"] = Mock(WebhookVerificationError=ValueError)
    message = {"type": "task.unknown", "data": {"task_id": "1", "result_id": "1"}}
    library.Webhook.return_value.verify.side_effect = [message, ValueError]
    page.run("def orbit_webhook", notify_operator=Mock())
    with override_settings(ORBIT_WEBHOOK_SECRET="whsec_c2VjcmV0"):
        equal([page["orbit_webhook"](RequestFactory().post("/")).status_code for _ in range(2)], [204, 401])
    page["notify_operator"].assert_called_once_with("1")


def answer(order, button):
    """The status of the approval view's response in a project with `ATOMIC_REQUESTS`."""
    with patch.dict(connection.settings_dict, ATOMIC_REQUESTS=True):
        view = BaseHandler().make_view_atomic(views.answer_approval)
    return view(request_of(1, **{button: "yes"}), order.pk).status_code


def check_approval(order):
    equal([answer(one, "approve") for one in (order, Order.objects.create(result_id=PRUNED_ID))], [409, 409])
    with paused("default"):
        views.start_approval(order, "manager@example.com")
        wait_for_outbox()
        equal([answer(order, button) for button in ("approve", "approve", "reject")], [200, 200, 409])
    ended(tasks.request_approval.get_result(order.result_id))
    equal(answer(order, "reject"), 409)
    order.refresh_from_db()
    equal(order.status, "approved")
    with as_in_a_test_case(), orbit_in_memory() as memory:
        views.start_approval(order, "manager@example.com")
        memory.run_pending()
        equal([answer(order, "approve"), answer(order, "reject")], [200, 409])
        memory.run_pending()
        equal(answer(order, "reject"), 409)
    with as_in_a_test_case(), orbit_in_memory() as memory:
        views.start_approval(order, "manager@example.com")
        with patch.object(tasks, "send_mail", side_effect=[ConnectionRefusedError, Died]) as send_mail:
            for _ in range(3):
                memory.run_pending()
                memory.advance(60)
        equal((memory.get_task(order.result_id).state, send_mail.call_count), ("UNKNOWN", 2))


def workflow_patterns(page):
    check_approval(page["order"])
    equal(ended(tasks.book.enqueue(1, "Hotel A")).result, {"booked": False})
    (undecided := tasks.decide.enqueue("Hotel B")).signal("decision", "withdrawn")
    equal(ended(undecided).result, {"booked": False})
    equal(worker_lines("canceled Hotel", 2), "canceled Hotel A\ncanceled Hotel B\n")
    handler = handler_for(tasks.reserve_seat, "default")
    canceled = run_handler(handler, {"args": [1, "Hotel C"], "kwargs": {}}, cancel_reason="REQUESTED")
    equal((canceled.result, list(canceled.steps)), ({"booked": False}, ["give up hotel"]))
    polling = tasks.poll.enqueue(1)
    eventually(lambda: sent(polling).state == "SCHEDULED", SECONDS)
    contains([step.name for step in orbit.task_steps(polling.id)], "poll 0")
    review = tasks.review.enqueue()
    for number in (1, 2):
        review.signal(f"draft {number}", {"final": number == 2})
    equal(ended(review).result, 2)
    with as_in_a_test_case(), orbit_in_memory() as memory:
        watching, reminding = tasks.watch.enqueue(1), tasks.remind.using(tags="order:1").enqueue(1)
        for seconds in [300] * 101 + [2 * 86_400]:
            memory.advance(seconds)
            memory.run_pending()
        reminding.signal("rejected")
        memory.run_pending()
        equal(memory.get_task(reminding.id).result, [1, "rejected"])
        contains([one.handler for one in memory.list_tasks(tag="order:1")], "shop.tasks.send_reminder")
        successor = memory.get_task(watching.id).result["continued_as"]
        equal(memory.get_task(successor).state, "SCHEDULED")
        watching.cancel()
        memory.run_pending()
        equal(memory.get_task(successor).state, "CANCELED")


def handlers(page):
    contains(page.run("invoice.render"), "{'pdf': 'invoices/4711.pdf'}\n")
    expected = ["charged for order 4711", "mailed that payment-4711 came in", "{'charge': 'payment-4711'}"]
    equal([line for line in page.run("order.fulfil").splitlines() if line in expected], expected)
    page.run("run_handler")
    page["test_render"]()


def client(page):
    first = page.run("submit_task_until_known")
    equal((len(first.strip()), page.run("submit_task_until_known")), (32, first))
    equal(page.run("BatchItem"), "ACCEPTED\n" * 3)
    contains(page.run("update_queue"), "customer:42 3 0 0 None\n")
    page.run("create_plan(")
    page.run("activate_plan")
    equal(orbit.get_plan(page["plan"].plan_id).active_version, 2)
    succeeded(orbit.trigger_plan("now", page["plan"].plan_id).task_id)

    ended(failed := tasks.bounce.enqueue(), "FAILED")
    page.run("replay_task", result=failed)
    equal(orbit.wait_task(page["accepted"].task_id, timeout=SECONDS).replayed_from, sent(failed).task_id)
    with suppress(KeyboardInterrupt):  # The reader stops the program after its first line.
        page.run("follow_events", print=Mock(side_effect=KeyboardInterrupt))
    equal(orbit.get_task(page["print"].call_args.args[0].split()[1]).state, "FAILED")
    with suppress(KeyboardInterrupt):
        page.run("subscribe_events", print=Mock(side_effect=KeyboardInterrupt))
    equal(page["event"].queue_id, orbit.get_queue("default").queue_id)
    equal(ended(tasks.use_clients.enqueue()).result, ["mail", "mail"])
    equal(ended(tasks.use_async_client.enqueue()).result, "mail")


def app(page):
    equal(page.guide.command("worker mail"), "orbit worker mail:app")  # The test has started it.
    equal(page.run("from mail import send_email"), "sent Hello to a@example.com\n")
    page.run("def job_status", app=mail.app)
    (handle := mail.send_email.delay("ada")).get(timeout=SECONDS)
    equal(asyncio.run(page["job_status"](handle.id))["result"], "sent Hello to ada")
    page.run("chord(", price=mail.price, total=mail.total)
    equal(page["handle"].get(timeout=SECONDS), 30)
    with as_in_a_test_case():
        page.run("def flaky")
        page["test_succeeds_after_a_retry"]()

    page.run("priority=5", send_email=mail.send_email)
    contains([task.priority for task in orbit.list_tasks(handler="mail.send_email")], 5)
    with override_settings(TASKS={"default": settings.TASKS["strict"]}):
        page.run("QueueConfig")
        equal(page["app"].client.get_queue("email").weight, 3)
        handle = shop.ping.delay()
    shop.app.close()
    page.command("worker shop:app", "--backend", "strict", "--burst")
    logging.disable(logging.INFO)  # The worker has turned on logging in this process.
    equal(handle.get(timeout=SECONDS), "pong")
    page.command("queue create", "--backend", "strict")
    contains(orbit_cli("queue", "list", "--backend", "strict"), "\nmail\t")
