from contextlib import suppress
from uuid import NAMESPACE_OID, uuid4, uuid5

from django.contrib.auth.decorators import login_required
from django.db import transaction
from django.shortcuts import get_object_or_404, redirect, render
from django.urls import path
from orbit_sdk import AlreadyExists, FailedPrecondition

from shop.models import Job
from shop.tasks import run_agent


@login_required
def start_job(request):
    if "document" not in request.FILES:
        return render(request, "shop/start.html", {"form_id": uuid4()})
    question = request.POST["question"]
    job_id = uuid5(NAMESPACE_OID, f"{request.user.pk}/{request.POST['form_id']}/{question}")
    with transaction.atomic():
        fields = {"user": request.user, "question": question, "document": request.FILES["document"]}
        _, created = Job.objects.get_or_create(pk=job_id, defaults=fields)
        if created:
            run_agent.enqueue(job_id)
    return redirect("job", job_id)


@transaction.non_atomic_requests
@login_required
def show_job(request, pk):
    # Read the task before the row, so that the draft is never older than the approval that the page offers.
    results = run_agent.get_backend().find_results(tag=f"job:{pk}", task=run_agent, limit=1)
    result = results[0] if results else None  # Orbit deletes a finished task after a while.
    waiting = result and result.waiting_for
    signal = waiting.signals[0] if waiting and waiting.signals else None
    job = get_object_or_404(Job, pk=pk, user=request.user)
    state = result.metadata["orbit_state"] if result else "SUCCEEDED"

    if request.method == "POST":
        with suppress(AlreadyExists, FailedPrecondition):  # An earlier click came first.
            match request.POST.get("action"):
                case "approve" | "decline" as action if signal and request.POST.get("signal") == signal:
                    result.signal(signal, action == "approve")
                case "stop" if result:
                    result.cancel("Stopped by the user")
                case "retry" if state == "FAILED":
                    result.replay()
        return redirect("job", pk)

    if job.is_stopped or state == "CANCELED":
        status = "Stopped"
    elif signal:
        status = "Needs approval"
    else:
        status = {"SUCCEEDED": "Finished", "FAILED": "Failed", "UNKNOWN": "Interrupted"}.get(state, "Working")
    return render(request, "shop/job.html", {"job": job, "status": status, "signal": signal})


urlpatterns = [  # Include these in your URLconf.
    path("jobs/", start_job, name="start-job"),
    path("jobs/<uuid:pk>/", show_job, name="job"),
]
