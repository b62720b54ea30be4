"""The project's tenants, set up as in docs/guides/tenants.md."""

from contextlib import contextmanager
from contextvars import ContextVar

TENANTS = ("acme", "globex")
BACKEND_OPTIONS = {"CURRENT_TENANT": f"{__name__}.current_tenant", "MIDDLEWARE": [f"{__name__}.task_middleware"]}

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


def task_middleware(context):
    return use_tenant(context.tenant)


def stored_name(tenant, name):
    return name if tenant is None or name is None else f"tenant:{tenant}/{name}"


def tenant_and_name(stored_tag):
    """Returns the tenant to activate for a stored tag, and the tag as that tenant's code writes it."""
    if not stored_tag.startswith("tenant:"):
        return None, stored_tag
    prefix, _, name = stored_tag.partition("/")
    return prefix.removeprefix("tenant:"), name or stored_tag
