"""Builds links and the addresses of tasks, and keeps pages from linking to objects that the user may not view."""

from typing import Any

from django import template
from django.apps import apps
from django.contrib import admin
from django.db.models import Model
from django.http import HttpRequest
from django.urls import reverse
from django.utils.html import format_html
from django.utils.safestring import SafeString

register = template.Library()


def may_view(request: HttpRequest, model: type[Model]) -> bool:
    return admin.site.is_registered(model) and admin.site.get_model_admin(model).has_view_permission(request)


@register.simple_block_tag(takes_context=True)
def link(context: template.RequestContext, content: SafeString, model: str, pk: Any) -> SafeString:
    """`{% link "tasks_app.queue" queue.pk %}text{% endlink %}` links to the object if the user may view it."""
    if not may_view(context.request, apps.get_model(model)):
        return content
    return link_to(reverse(f"admin:{model.replace('.', '_')}_change", args=[pk]), content)


def link_to(address: str, content: object) -> SafeString:
    return format_html('<a class="orbit-link" href="{}">{}</a>', address, content)


def task_address(task_id: str) -> str:
    return reverse("admin:tasks_app_task_change", args=[task_id])


def task_list_address(**filters: str) -> str:
    return reverse("admin:tasks_app_task_changelist", query=filters)
