from django.http import HttpResponse
from django.urls import path
from django.utils import translation

from shop import tasks


def change_order(request):
    tasks.reindex.enqueue(7)
    tasks.fulfil.enqueue(7)
    return HttpResponse()


def approve_order(request):
    (job,) = tasks.fulfil.get_backend().find_results(tag="order:7", task=tasks.fulfil)
    job.signal("approved")
    return HttpResponse()


def remind(request):
    return HttpResponse(tasks.remind_tomorrow().id)


def withdraw_order(request):
    tasks.remind.get_backend().cancel_all(tag="order:8")
    return HttpResponse()


def invoice(request, language):
    with translation.override(language):
        tasks.render_invoice.enqueue(9, language=translation.get_language())
    return HttpResponse()


async def start_in_every_way(request):
    await tasks.in_coroutine.aenqueue()
    await tasks.enqueue_the_others.aenqueue()
    return HttpResponse()


def meet(request):
    tasks.meet.enqueue(7)
    return HttpResponse()


urlpatterns = [
    path("change/", change_order),
    path("approve/", approve_order),
    path("remind/", remind),
    path("withdraw/", withdraw_order),
    path("invoice/<language>/", invoice),
    path("every-way/", start_in_every_way),
    path("meet/", meet),
]
