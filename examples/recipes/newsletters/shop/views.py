from django.contrib.auth.decorators import permission_required
from django.db import transaction
from django.shortcuts import get_object_or_404, redirect, render
from django.urls import path

from shop.models import Newsletter
from shop.tasks import send_newsletter, start_mailing


@permission_required("shop.change_newsletter")
def mailing(request, pk):
    newsletter = Newsletter.objects.filter(pk=pk)
    if request.method != "POST":
        return render(request, "shop/mailing.html", {"newsletter": get_object_or_404(newsletter)})
    with transaction.atomic():
        if "stop" in request.POST:
            newsletter.update(status="stopped")
            send_newsletter.get_backend().cancel_all(tag=f"newsletter:{pk}", reason="Stopped by an editor")
        elif newsletter.filter(status="draft").update(status="started"):
            start_mailing.enqueue(pk)
    return redirect("mailing", pk)


urlpatterns = [path("newsletters/<int:pk>/", mailing, name="mailing")]  # Include this in your URLconf.
