# The reader's own view, which causes an event.
from django.contrib.auth.models import User
from django.http import HttpResponse
from django.urls import path

from shop.tasks import send_event


def pay(request, customer, order):
    send_event(User.objects.get(username=customer), f"order-{order}-paid", "order.paid", {"order": order})
    return HttpResponse(status=204)


urlpatterns = [path("<customer>/orders/<int:order>/pay/", pay)]
