"""The shop's background tasks."""

from django.core.mail import send_mail
from django.db.models import F

from orbit_sdk import Done, NotDone
from orbit_sdk.contrib.django import task
from shop import bank
from shop.models import Customer, Order


@task
def confirm(order_id):
    """Send the confirmation. The task has no `retry`, because another attempt could send a second email."""
    order = Order.objects.get(pk=order_id)
    send_mail("Your order", f"Order {order.pk}: {order.total}", None, [order.email])


def find_charge(order_id, total):
    """Orbit calls this when it cannot know whether the card was charged."""
    receipt = bank.find_receipt(order_id, total)
    return Done(receipt) if receipt else NotDone()


@task(takes_context=True, steps=True)
def fulfil(context, order_id):
    """Charge the card once, then finish the order. After a crash, the task resumes after its last completed step."""
    orders = Order.objects.filter(pk=order_id)
    order = orders.get()
    try:
        receipt = context.using(once=True, refused=(bank.Declined,), reconcile=find_charge).step(
            "charge", bank.charge, order_id, order.total
        )
    except bank.Declined:
        orders.update(payment="FAILED")
        return
    orders.update(payment="PAID", receipt=receipt)
    invoice = context.child(write_invoice, args=(order_id,))
    points = context.child(award_points, args=(order.email, order.total))
    context.gather([invoice, points])


@task(retry=3)
def write_invoice(order_id):
    """Store the invoice. This is safe to repeat, because every attempt writes the same text."""
    order = Order.objects.get(pk=order_id)
    order.invoice = f"Invoice {order.pk}: {order.total}"
    order.save(update_fields=["invoice"])


@task(atomic=True)
def award_points(email, points):
    """The points are added exactly once, even if the worker dies right after the commit."""
    Customer.objects.get_or_create(email=email)
    Customer.objects.filter(email=email).update(points=F("points") + points)


@task(takes_context=True, retry=3)
def sales_report(context):
    """Add up the paid orders, and report progress on the way."""
    totals = Order.objects.filter(payment="PAID").values_list("total", flat=True)
    revenue = 0
    for done, total in enumerate(totals, start=1):
        context.raise_if_cancelled()
        revenue += total
        context.progress(100 * done // len(totals), f"{done} of {len(totals)} orders")
    return revenue


@task(schedule="0 3 * * *", retry=3)
def delete_declined_orders():
    """Runs every night at 03:00 in the project's time zone."""
    Order.objects.filter(payment="FAILED").delete()
