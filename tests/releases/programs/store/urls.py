"""The project's views. Those that enqueue answer with the id of each task's result."""

from datetime import timedelta

from django.conf import settings
from django.http import JsonResponse
from django.urls import include, path
from django.utils import timezone

from store import tasks


def place_order(request, order):
    results = [task.enqueue(order) for task in (tasks.charge, tasks.book, tasks.ship)]
    results.append(tasks.remind.using(run_after=timezone.now() + timedelta(days=1)).enqueue(order))
    if settings.IS_NEW_CODE:
        results.append(tasks.thank.enqueue(order))
    return JsonResponse(ids_of(results))


def cancel_reminder(request, order):
    tasks.remind.get_backend().cancel_all(tag=f"reminder:{order}")
    return JsonResponse({})


def start_long_tasks(request):
    return JsonResponse(ids_of([tasks.export.enqueue(0), tasks.render.enqueue(0)]))


def show_results(request, order):
    """Answers with the status of each result in the query whose task this code has."""
    statuses = {}
    for name, result_id in request.GET.items():
        if hasattr(tasks, name):
            result = getattr(tasks, name).get_result(result_id)
            state = result.metadata.get("orbit_state")
            statuses[name] = state if state in ("CANCELED", "REFUSED") else result.status
            assert result.status != "SUCCESSFUL" or result.return_value == order
    return JsonResponse(statuses)


def find_charges(request, order):
    results = tasks.charge.get_backend().find_results(tag=f"order:{order}")
    return JsonResponse([result.id for result in results], safe=False)


def ids_of(results):
    return {result.task.name: result.id for result in results}


urlpatterns = [
    path("orders/<int:order>/place", place_order),
    path("orders/<int:order>/cancel-reminder", cancel_reminder),
    path("orders/<int:order>/results", show_results),
    path("orders/<int:order>/charges", find_charges),
    path("long-tasks", start_long_tasks),
    path("orbit/", include("orbit_sdk.contrib.django.urls")),
]
