"""Views that change documents, which makes Wagtail enqueue its tasks, and views that show the tasks' effects."""

from django.core.files.base import ContentFile
from django.db import transaction
from django.http import JsonResponse
from django.urls import path
from django_tasks import default_task_backend
from django_tasks.signals import task_enqueued
from wagtail.documents.models import Document
from wagtail.models import ReferenceIndex
from wagtail.search.backends import get_search_backend

enqueued = []  # by the current request: each gunicorn worker serves one at a time


def remember(sender, task_result, **kwargs):
    enqueued.append(task_result.id)


task_enqueued.connect(remember)


def create(request, title):
    enqueued.clear()
    with transaction.atomic():
        document = Document.objects.create(title=title, file=ContentFile(b"text", name=f"{title}.txt"))
        document.tags.add("report")  # a reference from the document to the tag
        document.save()
        transaction.set_rollback("rollback" in request.GET)
    return JsonResponse({"pk": document.pk, "results": enqueued})


def delete(request, title):
    Document.objects.get(title=title).delete()
    return JsonResponse({})


def indexed(request, title):
    found = get_search_backend().search(title, Document)
    referencing = [one.title for one in found if ReferenceIndex.get_references_for_object(one).exists()]
    return JsonResponse({"titles": referencing})


def result(request, result_id):
    found = default_task_backend.get_result(result_id)
    return JsonResponse({"status": found.status, "pk": int(found.args[-1])})


urlpatterns = [
    path("create/<title>", create),
    path("delete/<title>", delete),
    path("indexed/<title>", indexed),
    path("result/<path:result_id>", result),
]
