"""Background tasks that run after an order is placed."""

from django.core.mail import send_mail

from orbit_sdk import Unknown
from orbit_sdk.contrib.django import task
from shop import bank
from shop.models import Order


@task(retry=3)
def confirm(order_id):
    """Safe to retry: a duplicate email is harmless."""
    order = Order.objects.get(pk=order_id)
    send_mail("Your order", f"Order {order.pk}: {order.total}", None, [order.email])


@task(retry=3)
def write_invoice(order_id):
    order = Order.objects.get(pk=order_id)
    order.invoice = f"Invoice {order.pk}: {order.total}"
    order.save(update_fields=["invoice"])


@task(on_settled="shop.tasks.charge_settled")
def charge(order_id):
    """Must not run twice, so it has no `retry`. If the outcome is unknown, an operator reconciles it."""
    order = Order.objects.get(pk=order_id)
    try:
        receipt = bank.charge(order.pk, order.total)
        charge_settled.call(order.pk, "SUCCEEDED", receipt)
    except bank.Declined:
        charge_settled.call(order.pk, "FAILED")
    except Exception as error:  # a timeout, for instance
        raise Unknown(f"the bank may have taken the money: {error!r}") from error


@task(retry=5)
def charge_settled(order_id, outcome, result=None):
    """Record the outcome of a charge. Orbit also enqueues this after an operator reconciles one."""
    payment = "PAID" if outcome == "SUCCEEDED" else "FAILED"
    Order.objects.filter(pk=order_id).update(payment=payment, receipt=result or "")
