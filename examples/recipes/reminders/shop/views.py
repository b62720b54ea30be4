from django import forms
from django.contrib.auth.decorators import login_required
from django.db import transaction
from django.http import JsonResponse
from django.shortcuts import get_object_or_404
from django.urls import path
from django.views.decorators.http import require_POST

from shop.models import Appointment
from shop.tasks import schedule_reminder


class MoveForm(forms.Form):
    starts_at = forms.DateTimeField()


@login_required
@require_POST
@transaction.atomic
def move_appointment(request, pk):
    form = MoveForm(request.POST)
    if not form.is_valid():
        return JsonResponse(form.errors, status=400)
    appointment = get_object_or_404(Appointment.objects.select_for_update(), pk=pk, user=request.user)
    if appointment.starts_at != form.cleaned_data["starts_at"]:
        appointment.starts_at = form.cleaned_data["starts_at"]
        appointment.save()
        schedule_reminder(appointment)
    return JsonResponse({"starts_at": appointment.starts_at})


urlpatterns = [path("appointments/<int:pk>/move/", move_appointment)]  # Include this in your URLconf.
