# A project has this file as `shop/caller.py`.
from contextlib import contextmanager
from contextvars import ContextVar

from django.utils import translation

current_tenant = ContextVar("current_tenant", default=None)  # set by your web middleware


def caller():
    return {"_caller": {"tenant": current_tenant.get(), "language": translation.get_language()}}


@contextmanager
def restore_caller(context):
    state = context.kwargs.pop("_caller", None)
    if state is None:
        yield
        return
    token = current_tenant.set(state["tenant"])
    try:
        with translation.override(state["language"]):
            yield
    finally:
        current_tenant.reset(token)
