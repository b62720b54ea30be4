from typing import Any

from django.http import HttpRequest
from django.utils.functional import SimpleLazyObject
from unfold.sites import UnfoldAdminSite


class OperatorsSite(UnfoldAdminSite):
    def get_app_list(self, request: HttpRequest, app_label: str | None = None) -> Any:
        """Builds the list only when it is used. Django requests it for every page, but Orbit has its own menu."""
        build = super().get_app_list
        return SimpleLazyObject(lambda: build(request, app_label))
