from uuid import NAMESPACE_OID, uuid4, uuid5

from django.contrib.auth.decorators import login_required
from django.db import transaction
from django.http import JsonResponse
from django.shortcuts import get_object_or_404, redirect, render
from django.urls import path

from shop.models import Answer
from shop.tasks import write_answer


@login_required
def ask(request):
    question = request.POST.get("question")
    if not question:
        return render(request, "shop/ask.html", {"form_id": uuid4()})
    answer_id = uuid5(NAMESPACE_OID, f"{request.user.pk}/{request.POST.get('form_id')}/{question}")
    with transaction.atomic():
        _, created = Answer.objects.get_or_create(pk=answer_id, user=request.user, question=question)
        if created:
            write_answer.enqueue(answer_id)
    return redirect("answer", answer_id)


@login_required
def show_answer(request, pk):
    return render(request, "shop/answer.html", {"answer": get_object_or_404(Answer, pk=pk, user=request.user)})


@login_required
def answer_text(request, pk):
    # Read the task before the row. Otherwise a task that ends between the two reads would seem to be interrupted.
    results = write_answer.get_backend().find_results(tag=f"answer:{pk}", limit=1)
    answer = get_object_or_404(Answer, pk=pk, user=request.user)
    if answer.is_complete:
        status = "Complete"
    elif not results or results[0].is_finished or results[0].metadata["orbit_state"] == "UNKNOWN":
        status = "Interrupted"
    else:
        status = "Writing"
    return JsonResponse({"text": answer.text, "status": status})


urlpatterns = [  # Include these in your URLconf.
    path("answers/", ask, name="ask"),
    path("answers/<uuid:pk>/", show_answer, name="answer"),
    path("answers/<uuid:pk>/text/", answer_text, name="answer-text"),
]
