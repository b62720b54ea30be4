import hashlib
from uuid import uuid4

from django.contrib.auth.decorators import login_required
from django.core.files.storage import default_storage
from django.http import Http404
from django.shortcuts import redirect, render
from django.urls import path, re_path
from orbit_sdk.contrib.django.outbox import OutboxConflict

from shop.tasks import import_orders


@login_required
def start_import(request):
    if "file" not in request.FILES:
        return render(request, "shop/import.html", {"form_id": uuid4()})
    digest = hashlib.sha256(request.POST["form_id"].encode())
    for chunk in request.FILES["file"].chunks():
        digest.update(chunk)
    key = f"import:{request.user.pk}:{digest.hexdigest()}"
    name = default_storage.save(f"imports/{uuid4().hex}", request.FILES["file"])
    try:
        import_orders.using(key=key, tags=key).enqueue(name, request.user.email)
    except OutboxConflict:  # An earlier request has started this import with its own copy of the file.
        default_storage.delete(name)
    return redirect("import", digest.hexdigest())


@login_required
def show_import(request, digest):
    tag = f"import:{request.user.pk}:{digest}"
    results = import_orders.get_backend().find_results(tag=tag, task=import_orders, limit=1)
    if not results:
        raise Http404
    if request.method == "POST":
        results[0].cancel("Canceled by the user")
        return redirect("import", digest)
    return render(request, "shop/import.html", {"result": results[0], "parts": results[0].child_counts()})


urlpatterns = [  # Include these in your URLconf.
    path("imports/", start_import, name="start_import"),
    re_path(r"^imports/([0-9a-f]{64})/$", show_import, name="import"),
]
