"""Unit tests for jobs from the guides. They expect the tasks in `shop/tasks.py`, and the views in `shop/views.py`."""

from unittest.mock import Mock, patch

from django.contrib.auth.models import User
from django.core import mail
from django.core.files.base import ContentFile
from django.core.files.storage import default_storage
from django.test import RequestFactory, TestCase
from orbit_sdk.testing import orbit_in_memory

from shop import tasks, views
from shop.models import Order


class ImportTests(TestCase):
    """One call of `run_pending()` runs the import and all of its parts (docs/guides/imports.md)."""

    def test_imports_every_part(self):
        storages = {"default": {"BACKEND": "django.core.files.storage.InMemoryStorage"}}
        with self.settings(STORAGES=storages), orbit_in_memory() as orbit:
            name = default_storage.save("orders.csv", ContentFile(b"email,total\n" + b"csv@example.com,5\n" * 501))
            result = tasks.import_orders.enqueue(name, "ada@example.com")
            orbit.run_pending()
            parts = result.child_counts()

        self.assertEqual((parts.succeeded, parts.total), (2, 2))
        self.assertEqual(Order.objects.filter(email="csv@example.com").count(), 501)
        self.assertEqual(mail.outbox[0].body, "The file was imported.")


class WebhookTests(TestCase):
    """Tests the view and the task in docs/guides/sequences.md."""

    def test_ignores_a_repeated_delivery(self):
        with patch("shop.views.has_valid_signature", return_value=True), orbit_in_memory() as orbit:
            for event_id in (101, 102, 101):
                event = {"id": event_id, "type": "paid", "customer": 7}
                views.provider_webhook(RequestFactory().post("/", event, "application/json"))
            calls = orbit.enqueued(tasks.apply_event)

        self.assertEqual([call.args[1]["id"] for call in calls], [101, 102])

    def test_later_events_wait(self):
        with orbit_in_memory() as orbit:
            tasks.apply_event.enqueue(7, {})  # raises KeyError, and waits for its retry
            same_customer = tasks.apply_event.enqueue(7, {"id": 2, "type": "paid"})
            other_customer = tasks.apply_event.enqueue(8, {"id": 3, "type": "paid"})
            orbit.run_pending()
            same_customer.refresh()
            other_customer.refresh()

        self.assertEqual((same_customer.status, other_customer.status), ("READY", "SUCCESSFUL"))


class RateLimitTests(TestCase):
    """The in-memory Orbit ignores `start_rate`, but applies snoozes and holds (docs/guides/queues-and-limits.md)."""

    def test_the_queue_waits_after_a_refusal(self):
        refused, accepted = Mock(status_code=429, headers={"Retry-After": "60"}), Mock(status_code=200)
        with patch("requests.put", side_effect=[refused, accepted, accepted]) as put, orbit_in_memory() as orbit:
            results = [tasks.push_contact.enqueue(pk, "a@example.com") for pk in (1, 2)]
            orbit.run_pending()
            self.assertEqual(put.call_count, 1)

            orbit.advance(60)
            orbit.run_pending()
            for result in results:
                result.refresh()
                self.assertEqual(result.status, "SUCCESSFUL")


class NightlyTests(TestCase):
    """Moving the clock also runs the other scheduled tasks that are due (docs/guides/schedules.md)."""

    def test_deletes_abandoned_orders(self):
        order = Order.objects.create(email="a@example.com", total=50, status="abandoned")
        with orbit_in_memory() as orbit:
            orbit.advance(25 * 3600)  # A day has 25 hours when daylight saving time ends.
            orbit.run_pending()

        self.assertFalse(Order.objects.filter(pk=order.pk).exists())


class ApprovalTests(TestCase):
    """Tests the workflow and the view in docs/guides/workflow-patterns.md."""

    def test_reminds_and_then_stores_the_answer(self):
        order = Order.objects.create(email="a@example.com", total=50)
        request = RequestFactory().post("/", {"approve": "yes"})
        request.user = User.objects.create_superuser("manager")
        with orbit_in_memory() as orbit:
            views.start_approval(order, "manager@example.com")
            orbit.run_pending()
            orbit.advance(2 * 24 * 3600)
            orbit.run_pending()
            views.answer_approval(request, order.pk)
            orbit.run_pending()

        order.refresh_from_db()
        self.assertEqual([message.subject for message in mail.outbox], ["Please approve", "Reminder: please approve"])
        self.assertEqual(order.status, "approved")


class MyJobsTests(TestCase):
    """A job appears on its owner's page even before it has run (docs/guides/tags.md)."""

    def test_lists_only_the_jobs_of_the_user(self):
        post, get = RequestFactory().post("/", {"id": [1, 2]}), RequestFactory().get("/")
        post.user = get.user = User.objects.create_user("ada")
        with orbit_in_memory():
            views.start_export(post)
            self.assertContains(views.my_jobs(get), "export")

            get.user = User.objects.create_user("bob")
            self.assertContains(views.my_jobs(get), "You have no jobs.")
