"""`POST /orders/` places an order, and `GET /orders/1/` shows it."""

from django.contrib import admin
from django.db import transaction
from django.http import JsonResponse
from django.shortcuts import get_object_or_404
from django.urls import path
from django.views.decorators.http import require_POST

from shop import tasks
from shop.models import Order


@require_POST
@transaction.atomic
def place_order(request):
    """Commit the order and its three tasks in one transaction."""
    order = Order.objects.create(email=request.POST["email"], total=int(request.POST["total"]))
    tasks.confirm.enqueue(order.pk)
    tasks.write_invoice.enqueue(order.pk)
    tasks.charge.enqueue(order.pk)
    return JsonResponse({"order": order.pk}, status=201)


def show_order(request, order_id):
    order = get_object_or_404(Order, pk=order_id)
    return JsonResponse({"payment": order.payment, "receipt": order.receipt, "invoice": order.invoice})


urlpatterns = [
    path("admin/", admin.site.urls),
    path("orders/", place_order),
    path("orders/<int:order_id>/", show_order),
]
