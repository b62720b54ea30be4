from django.contrib.auth.decorators import permission_required
from django.core.files.storage import default_storage
from django.http import Http404, StreamingHttpResponse
from django.shortcuts import redirect, render
from django.urls import path

from shop.tasks import export_orders


def latest_export(user):
    results = export_orders.get_backend().find_results(tag=f"export:{user.pk}", task=export_orders, limit=1)
    return results[0] if results else None


@permission_required("shop.view_order")
def export_page(request):
    if request.method == "POST":
        if "stop" in request.POST:
            export_orders.get_backend().cancel_all(tag=f"export:{request.user.pk}", reason="Stopped by the user")
        else:
            export_orders.enqueue(request.user.pk)
        return redirect("export")
    result = latest_export(request.user)
    return render(request, "shop/export.html", {"result": result, "parts": result and result.child_counts()})


def read_export(folder, parts):
    yield "id,email,total\r\n".encode("utf-8-sig")  # Excel needs the byte order mark to recognize UTF-8.
    for number in range(parts):
        with default_storage.open(f"{folder}/{number}.csv") as part:
            yield part.read()


@permission_required("shop.view_order")
def download_export(request):
    result = latest_export(request.user)
    if result is None or result.status != "SUCCESSFUL":
        raise Http404
    headers = {"Content-Disposition": 'attachment; filename="orders.csv"'}
    content = read_export(**result.return_value)
    return StreamingHttpResponse(content, content_type="text/csv; charset=utf-8", headers=headers)


urlpatterns = [  # Include these in your URLconf.
    path("export/", export_page, name="export"),
    path("export/orders.csv", download_export, name="export-download"),
]
