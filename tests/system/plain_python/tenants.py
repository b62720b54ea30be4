"""The project's tenants, as in the guide."""

from contextvars import ContextVar

_tenant = ContextVar("tenant", default=None)


def current_tenant():
    return _tenant.get()


def use_tenant(tenant):
    return _tenant.set(tenant)


def task_middleware(context):
    return use_tenant(context.tenant)


def for_tenant(label):
    tenant = current_tenant()
    return label if tenant is None else f"{label} for {tenant}"
