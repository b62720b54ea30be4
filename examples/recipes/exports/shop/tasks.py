import csv
import io
from itertools import islice
from uuid import uuid4

from django.core.files.base import ContentFile
from django.core.files.storage import default_storage
from django.db.models.functions import Lower
from orbit_sdk.contrib.django import task

from shop.models import Order

PART_ROWS = 10_000


def id_ranges():
    ids = Order.objects.order_by("pk").values_list("pk", flat=True).iterator()
    ranges = []
    while part := list(islice(ids, PART_ROWS)):
        ranges.append([part[0], part[-1]])
    return ranges


@task(steps=True, takes_context=True, unique=True, tags=lambda user_id: f"export:{user_id}")
def export_orders(context, user_id):
    folder = context.step("folder", lambda: f"exports/{uuid4()}")
    ranges = context.step("ranges", id_ranges)
    parts = [context.child(export_part, args=[f"{folder}/{number}.csv", *ids]) for number, ids in enumerate(ranges)]
    context.gather(parts)
    return {"folder": folder, "parts": len(parts)}


@task(retry=5, queue_name="bulk")
def export_part(name, first_id, last_id):
    orders = Order.objects.filter(pk__range=(first_id, last_id)).order_by("pk")
    text = io.StringIO()
    csv.writer(text).writerows(map(as_cell, row) for row in orders.values_list("pk", "email", "total"))
    default_storage.delete(name)  # An earlier attempt may have left an incomplete file.
    default_storage.save(name, ContentFile(text.getvalue().encode()))


def as_cell(value):
    """Keep a spreadsheet from running a user's text as a formula."""
    is_formula = isinstance(value, str) and value.lstrip().startswith(("=", "+", "-", "@"))
    return f"'{value}" if is_formula else value


@task(steps=True, takes_context=True, unique=True, tags="backfill:emails")
def backfill_emails(context):
    ranges = context.step("ranges", id_ranges)
    context.gather([context.child(backfill_part, args=ids) for ids in ranges])


@task(atomic=True, queue_name="bulk")
def backfill_part(first_id, last_id):
    Order.objects.filter(pk__range=(first_id, last_id)).update(email=Lower("email"))
