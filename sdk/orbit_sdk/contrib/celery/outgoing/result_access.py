"""Hides other tenants' results while a tenant is active: their IDs behave like unknown ones.

Most access goes through the methods of Celery's base class of result backends. Redis pushes a result to those who wait
for it, past those methods, so the waiting methods of results are patched too. A read checks the owner after it has the
result, because the owner is recorded before the result is stored.
"""

from collections.abc import Callable, Collection, Iterator
from functools import cache, partial, wraps
from typing import Any

from celery import exceptions, states
from celery.backends.base import Backend, KeyValueStoreBackend
from celery.result import AsyncResult, ResultSet

from orbit_sdk.contrib.celery import internals
from orbit_sdk.contrib.celery.broker import uses_orbit
from orbit_sdk.contrib.celery.connections import call_anywhere
from orbit_sdk.contrib.celery.project import orbit_backend
from orbit_sdk.contrib.celery.storage import result_owners
from orbit_sdk.contrib.celery.tenants import current_scope, for_result
from orbit_sdk.contrib.django.defining import tenants

type Method = Callable[..., Any]

_FORGET = Backend.forget


@cache
def install() -> None:
    patches: list[tuple[type, tuple[str, ...], Callable[..., Any]]] = [
        (Backend, ("get_task_meta",), _get_task_meta),
        (Backend, ("get_group_meta",), _get_group_meta),
        (Backend, ("store_result",), _store_result),
        (Backend, ("save_group",), _save_group),
        (Backend, ("forget",), _forget),
        (Backend, ("delete_group",), _delete_group),
        (KeyValueStoreBackend, ("get_many",), _get_many),
        (AsyncResult, ("exists",), _exists),
        (AsyncResult, ("get", "wait"), _get),
        (AsyncResult, ("then",), _then),
        (ResultSet, ("iter_native",), _iter_native),
    ]
    for kind, names, replacement in patches:
        for name in names:
            setattr(kind, name, _with_tenants(getattr(kind, name), replacement))


def _with_tenants(method: Method, replacement: Method) -> Method:
    """Call `replacement` with the method and its arguments, if Orbit keeps tenants apart for the object's app."""

    @wraps(method)
    def call(backend_or_result: Any, /, *args: Any, **kwargs: Any) -> Any:
        if tenants.is_configured():
            app = backend_or_result.app
            if uses_orbit(app) and not app.conf.task_always_eager and orbit_backend().options.get("CURRENT_TENANT"):
                return replacement(method, backend_or_result, *args, **kwargs)
        return method(backend_or_result, *args, **kwargs)

    return call


def _hidden_among(celery_ids: Collection[object]) -> set[str]:
    if current_scope().tenant is None:
        return set()
    owners = call_anywhere(partial(result_owners.owners_of, [str(celery_id) for celery_id in celery_ids]))
    return {celery_id for celery_id, of_id in owners.items() if not _may_read(for_result(celery_id), of_id)}


def _may_read(tenant: str | None, owners: set[str | None]) -> bool:
    return tenant is None or not owners.isdisjoint([tenant, None])


def _is_hidden(celery_id: object) -> bool:
    return bool(_hidden_among([celery_id]))


# -- Result backends. The parameters have Celery's names, because callers may use keywords.


def _get_task_meta(method: Method, backend: Backend, task_id: str, *args: Any, **kwargs: Any) -> Any:
    meta = method(backend, task_id, *args, **kwargs)
    is_empty = meta["status"] == states.PENDING and meta.get("result") is None
    if is_empty or not _is_hidden(task_id):
        return meta
    return {"task_id": task_id, "status": states.PENDING, "result": None, "traceback": None}


def _get_group_meta(method: Method, backend: Backend, group_id: str, *args: Any, **kwargs: Any) -> Any:
    meta = method(backend, group_id, *args, **kwargs)
    return None if meta is None or _is_hidden(group_id) else meta


def _get_many(method: Method, backend: Backend, *args: Any, **kwargs: Any) -> Iterator[tuple[str, Any]]:
    return (pair for pair in method(backend, *args, **kwargs) if not _is_hidden(pair[0]))


def _store_result(
    method: Method, backend: Backend, task_id: str, result: Any, state: str, *args: Any, **kwargs: Any
) -> Any:
    if not _claim(backend, task_id, state, forget=partial(_FORGET, backend, task_id)):
        return result
    return method(backend, task_id, result, state, *args, **kwargs)


def _save_group(method: Method, backend: Backend, group_id: str, result: Any) -> Any:
    may_store = _claim(backend, group_id, state=None, forget=partial(_FORGET, backend, group_id))
    return method(backend, group_id, result) if may_store else result


def _claim(backend: Backend, celery_id: str, state: str | None, forget: Callable[[], None]) -> bool:
    tenant = for_result(str(celery_id))
    return call_anywhere(partial(result_owners.claim, backend, str(celery_id), tenant, state, forget))


def _forget(method: Method, backend: Backend, task_id: str) -> Any:
    return None if _is_hidden(task_id) else method(backend, task_id)


def _delete_group(method: Method, backend: Backend, group_id: str) -> Any:
    return None if _is_hidden(group_id) else method(backend, group_id)


# -- Results


def _exists(method: Method, result: AsyncResult) -> bool:
    return bool(method(result)) and not _is_hidden(result.id)


def _get(method: Method, result: AsyncResult, *args: Any, **kwargs: Any) -> Any:
    _require_visible([result])
    try:
        return method(result, *args, **kwargs)
    finally:
        _require_visible([result])  # The ID may have got its owner during the wait.


def _iter_native(method: Method, results: ResultSet, *args: Any, **kwargs: Any) -> Iterator[tuple[str, Any]]:
    # A member that is a group yields its own members, which the caller reads with `get()`.
    by_id = {member.id: member for member in results.results if isinstance(member, AsyncResult)}
    _require_visible(by_id.values())
    for celery_id, meta in method(results, *args, **kwargs):
        if celery_id in by_id:
            _require_visible([by_id[celery_id]])
        yield celery_id, meta


def _require_visible(results: Collection[AsyncResult]) -> None:
    """End a wait for another tenant's result as one for an unknown ID ends, but without the delay."""
    hidden = _hidden_among([result.id for result in results])
    for result in results:
        if str(result.id) in hidden:
            internals.clear_cache(result)
    if hidden:
        raise exceptions.TimeoutError("The operation timed out.") from None


def _then(method: Method, result: AsyncResult, callback: Any, *args: Any, **kwargs: Any) -> Any:
    # Celery gives a barrier to each member of a group that it sends, and those are the caller's own.
    if not internals.is_barrier(callback):
        _require_visible([result])
    return method(result, callback, *args, **kwargs)
