"""The outermost middleware: puts a request's id into the response and every log line, and continues its trace."""

from collections.abc import Callable

import structlog
from django.core.exceptions import DisallowedHost
from django.http import HttpRequest, HttpResponse

from tasks_app.api.requests.context import context_of, header_once, log_fields
from tasks_app.api.responses.envelope import is_api, refusal_response
from tasks_app.errors import InvalidArgument
from tasks_app.observability import tracing
from tasks_app.wire import headers


class RequestContextMiddleware:
    def __init__(self, get_response: Callable[[HttpRequest], HttpResponse]) -> None:
        self._get_response = get_response

    def __call__(self, request: HttpRequest) -> HttpResponse:
        with tracing.request(request.method or "", header_once(request, "traceparent")) as span:
            if span is None:
                return self._in_context(request)
            # This first call creates the request's context, so that it names the new span. "00" is the W3C version.
            context = context_of(request, traceparent="-".join(("00", *tracing.ids_of(span))))
            response = self._in_context(request)
            route = request.resolver_match.route if request.resolver_match else "no such path"
            tracing.record_response(
                span, route=f"{request.method} /{route}", status=response.status_code, request_id=context.request_id
            )
            return response

    def _in_context(self, request: HttpRequest) -> HttpResponse:
        context = context_of(request)
        client_id = header_once(request, "x-request-id")  # logged alongside the server's id, never used in its place
        logged = log_fields(request_id=context.request_id, traceparent=context.traceparent, client_id=client_id)
        with structlog.contextvars.bound_contextvars(**logged):
            response = self._respond(request)
        response["X-Request-Id"] = context.request_id
        if context.own_span is not None:
            response["traceparent"] = context.own_span
        return response

    def _respond(self, request: HttpRequest) -> HttpResponse:
        """Checks an API request's host, and then calls the view.

        A proxy may replace `Host` with an internal name, so the SDK repeats it in `Orbit-Host`.
        """
        if is_api(request):
            try:
                request.get_host()
            except DisallowedHost:
                original_host = request.headers.get(headers.HOST_HEADER, "")
                if not headers.is_allowed_host(original_host):
                    return refusal_response(request, InvalidArgument(headers.HOST_REFUSAL))
                request.META["HTTP_HOST"] = original_host
        return self._get_response(request)
