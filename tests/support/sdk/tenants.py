"""The tenants of a project, set up as in the guide."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from typing import Any

OPTIONS = {"CURRENT_TENANT": f"{__name__}.current_tenant", "MIDDLEWARE": [f"{__name__}.restore_tenant"]}
_tenant: ContextVar[object] = ContextVar("tenant", default=None)


def current_tenant() -> object:
    return _tenant.get()


@contextmanager
def use_tenant(tenant: object) -> Iterator[None]:
    token = _tenant.set(tenant)
    try:
        yield
    finally:
        _tenant.reset(token)


def restore_tenant(context: Any) -> AbstractContextManager[None]:
    return use_tenant(context.tenant)
