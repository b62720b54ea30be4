"""Tests the whole order flow without a node or a worker. Run with `python manage.py test`."""

from unittest.mock import patch

from django.core import mail
from django.test import TestCase

from orbit_sdk.testing import orbit_in_memory
from shop.bank import Declined
from shop.models import Customer, Order
from shop.tasks import fulfil


class Orders(TestCase):
    def setUp(self):
        self.find_receipt = self.enterContext(patch("shop.bank.find_receipt", return_value=None))

    def test_an_order_is_confirmed_invoiced_and_paid(self):
        with orbit_in_memory() as orbit, patch("shop.bank.charge", return_value="R-1") as bank:
            self.client.post("/orders/", {"email": "a@b.com", "total": 50})
            orbit.run_pending()

        order = Order.objects.get()
        self.assertEqual((order.payment, order.receipt, order.invoice), ("PAID", "R-1", f"Invoice {order.pk}: 50"))
        self.assertEqual(len(mail.outbox), 1)
        self.assertEqual(Customer.objects.get().points, 50)
        bank.assert_called_once_with(order.pk, 50)

    def test_a_charge_that_timed_out_is_found_at_the_bank_and_not_repeated(self):
        self.find_receipt.return_value = "R-1"
        with orbit_in_memory() as orbit, patch("shop.bank.charge", side_effect=TimeoutError) as bank:
            self.client.post("/orders/", {"email": "a@b.com", "total": 50})
            orbit.run_pending()

        order = Order.objects.get()
        self.assertEqual((order.payment, order.receipt, bank.call_count), ("PAID", "R-1", 1))

    def test_a_declined_card_is_a_failed_payment_and_a_timeout_is_unknown(self):
        for error, payment, state in ((Declined(), "FAILED", "SUCCEEDED"), (TimeoutError(), "PENDING", "UNKNOWN")):
            with self.subTest(error), orbit_in_memory() as orbit, patch("shop.bank.charge", side_effect=error):
                order = Order.objects.create(email="a@b.com", total=50)
                result = fulfil.enqueue(order.pk)
                orbit.run_pending()

                order.refresh_from_db()
                result.refresh()
                self.assertEqual((order.payment, result.metadata["orbit_state"]), (payment, state))

    def test_the_sales_report_adds_up_the_paid_orders(self):
        for total, payment in ((20, "PAID"), (30, "PAID"), (99, "FAILED")):
            Order.objects.create(email="a@b.com", total=total, payment=payment)
        with orbit_in_memory() as orbit:
            page = f"/reports/{self.client.post('/reports/').json()['report']}/"
            self.assertEqual(self.client.get(page).json(), {"status": "READY", "percent": 0, "revenue": None})
            orbit.run_pending()

            self.assertEqual(self.client.get(page).json(), {"status": "SUCCESSFUL", "percent": 100, "revenue": 50})

    def test_declined_orders_are_deleted_within_a_day(self):
        for payment in ("PAID", "FAILED"):
            Order.objects.create(email="a@b.com", total=50, payment=payment)
        with orbit_in_memory() as orbit:
            orbit.run_pending()
            orbit.advance(25 * 3600)
            orbit.run_pending()

        self.assertEqual([order.payment for order in Order.objects.all()], ["PAID"])
