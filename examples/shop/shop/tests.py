"""Tests the whole order flow without a node or a worker. Run with `python manage.py test`."""

from unittest.mock import patch

from django.core import mail
from django.test import TestCase

from orbit_sdk.testing import orbit_in_memory
from shop.bank import Declined
from shop.models import Order
from shop.tasks import charge


class Orders(TestCase):
    def test_an_order_is_confirmed_invoiced_and_paid(self):
        with orbit_in_memory() as orbit, patch("shop.bank.charge", return_value="R-1") as bank:
            self.client.post("/orders/", {"email": "a@b.com", "total": 50})
            orbit.run_pending()

        order = Order.objects.get()
        self.assertEqual((order.payment, order.receipt, order.invoice), ("PAID", "R-1", f"Invoice {order.pk}: 50"))
        self.assertEqual(len(mail.outbox), 1)
        bank.assert_called_once_with(order.pk, 50)

    def test_a_declined_card_is_a_failed_payment_and_a_timeout_is_none(self):
        for error, payment, state in ((Declined(), "FAILED", "SUCCEEDED"), (TimeoutError(), "PENDING", "UNKNOWN")):
            with self.subTest(error), orbit_in_memory() as orbit, patch("shop.bank.charge", side_effect=error):
                order = Order.objects.create(email="a@b.com", total=50)
                result = charge.enqueue(order.pk)
                orbit.run_pending()

                order.refresh_from_db()
                result.refresh()
                self.assertEqual((order.payment, result.metadata["orbit_state"]), (payment, state))
