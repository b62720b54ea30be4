"""The shop's background tasks."""

from django.core.mail import send_mail

from orbit_sdk.contrib.django import task
from shop import bank
from shop.models import Order


@task(retry=3, timeout=30)
def confirm(order_id):
    """Safe to retry: a duplicate email is harmless."""
    order = Order.objects.get(pk=order_id)
    send_mail("Your order", f"Order {order.pk}: {order.total}", None, [order.email])


@task(takes_context=True, steps=True)
def fulfil(context, order_id):
    """Charge the card once, then write the invoice. After a crash, the task resumes after its last completed step."""
    orders = Order.objects.filter(pk=order_id)
    total = orders.get().total
    try:
        receipt = context.step("charge", bank.charge, order_id, total, once=True, refused=(bank.Declined,))
    except bank.Declined:
        orders.update(payment="FAILED")
        return
    orders.update(payment="PAID", receipt=receipt)
    context.gather([context.child(write_invoice, args=(order_id,))], strict=True)


@task(retry=3)
def write_invoice(order_id):
    order = Order.objects.get(pk=order_id)
    order.invoice = f"Invoice {order.pk}: {order.total}"
    order.save(update_fields=["invoice"])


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
