"""`POST /orders/` places an order and `POST /reports/` starts a sales report. `GET` with the id shows each."""

from django.contrib import admin
from django.db import transaction
from django.http import JsonResponse
from django.shortcuts import get_object_or_404
from django.urls import include, path
from django.views.decorators.http import require_POST

from shop import tasks
from shop.models import Order


@require_POST
@transaction.atomic
def place_order(request):
    """Commit the order and its two tasks in one transaction."""
    order = Order.objects.create(email=request.POST["email"], total=int(request.POST["total"]))
    tasks.confirm.enqueue(order.pk)
    tasks.fulfil.enqueue(order.pk)
    return JsonResponse({"order": order.pk}, status=201)


def show_order(request, order_id):
    order = get_object_or_404(Order, pk=order_id)
    return JsonResponse({"payment": order.payment, "receipt": order.receipt, "invoice": order.invoice})


@require_POST
def start_report(request):
    return JsonResponse({"report": tasks.sales_report.enqueue().id}, status=202)


def show_report(request, report_id):
    """A progress bar polls this view."""
    result = tasks.sales_report.get_result(report_id)
    progress = result.progress
    percent = progress.percent if progress else 0
    revenue = result.return_value if result.status == "SUCCESSFUL" else None
    return JsonResponse({"status": result.status, "percent": percent, "revenue": revenue})


urlpatterns = [
    path("admin/", admin.site.urls),
    path("orbit/", include("orbit_sdk.contrib.django.urls")),
    path("orders/", place_order),
    path("orders/<int:order_id>/", show_order),
    path("reports/", start_report),
    path("reports/<report_id>/", show_report),
]
