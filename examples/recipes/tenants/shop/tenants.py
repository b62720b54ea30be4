from contextlib import contextmanager
from contextvars import ContextVar

_tenant = ContextVar("tenant", default=None)


def current_tenant():
    return _tenant.get()


@contextmanager
def use_tenant(tenant):
    token = _tenant.set(tenant)
    try:
        yield
    finally:
        _tenant.reset(token)


def web_middleware(get_response):
    def middleware(request):
        subdomain = request.get_host().lower().partition(".")[0]  # "acme" for acme.example.com
        with use_tenant(subdomain):
            return get_response(request)

    return middleware


def task_middleware(context):
    return use_tenant(context.tenant)
