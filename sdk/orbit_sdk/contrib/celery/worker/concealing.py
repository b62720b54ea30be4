"""Masks a task's secret arguments while the worker handles it.

A SENSITIVE message has Orbit's option `sensitive`, and is masked in errors, logs and Celery's result backend. A HIDDEN
one has its caller's own `argsrepr` or `kwargsrepr`, and is masked only in the worker's reports to Orbit.
"""

import copy
import logging
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import wraps
from typing import Any, Concatenate

from celery.worker.request import Request

from orbit_sdk.contract.celery_calls import REPRS, signatures_in
from orbit_sdk.contrib.celery import internals, tenants
from orbit_sdk.contrib.celery.messages import SECRECY, Secrecy
from orbit_sdk.contrib.celery.outgoing.secrecy import MASKED_REPRS, passing_on
from orbit_sdk.worker.reporting.masking.scopes import also_masking, masked, masked_json, masks_logging
from orbit_sdk.worker.reporting.masking.values import values_in

_CANVAS = ("chain", "chord", "callbacks", "errbacks")


@contextmanager
def concealing(request: Request) -> Iterator[None]:
    """Mask the request's secret arguments during the block, which runs the project's code or stores the result."""
    secrecy = request.message.properties.get(SECRECY)
    # If the sender did not know the task's options, only `masks_logging()` shows that it is sensitive.
    if secrecy == Secrecy.SENSITIVE or masks_logging():
        request.request_dict.update(MASKED_REPRS)
        logging.getLogger("celery.app.trace").addFilter(_mask_data)
        values = {value for arguments, _ in _calls(request) for value in values_in(arguments)}
        with (
            passing_on(request.request_dict),  # The retries and replacements that the block sends get the same secrecy.
            also_masking(values, in_logging=True),
            internals.intercepting_storage(request.task.backend, _store, prepare_exception=_prepare_exception),
        ):
            yield
    elif secrecy == Secrecy.HIDDEN:
        with passing_on(request.request_dict), also_masking(set(_hidden_values(request)), in_logging=False):
            yield
    else:
        yield


def concealed[**P, T](function: Callable[Concatenate[Request, P], T]) -> Callable[Concatenate[Request, P], T]:
    """Decorate a function to run inside `concealing`, with the request's tenant active if possible."""

    @wraps(function)
    def call(request: Request, /, *args: P.args, **kwargs: P.kwargs) -> T:
        with concealing(request), tenants.activated_if_possible(request):
            return function(request, *args, **kwargs)

    return call


def _calls(request: Request) -> Iterator[tuple[list[Any], Mapping[str, Any]]]:
    """Yield [args, kwargs] and the options of the task, and of each signature that its message carries."""
    yield [request.args, request.kwargs], request.request_dict
    for signature in signatures_in([request.request_dict.get(name) for name in _CANVAS]):
        # The kwargs of a chain, group or chord are its members, which are yielded separately.
        kwargs = None if signature.get("subtask_type") else signature.get("kwargs")
        yield [signature.get("args"), kwargs], signature["options"]


def _hidden_values(request: Request) -> Iterator[str]:
    """Yield the argument values that `argsrepr` and `kwargsrepr` leave out."""
    for arguments, options in _calls(request):
        for args_or_kwargs, description in zip(arguments, map(options.get, REPRS), strict=True):
            if description is not None:
                yield from (value for value in values_in(args_or_kwargs) if value not in str(description))


def _mask_data(record: logging.LogRecord) -> bool:
    """Mask the record's `data`, in which Celery's tracer repeats the exception and its traceback."""
    if masks_logging() and hasattr(record, "data"):
        record.data = masked_json(record.data)
    return True


def _store(
    store: Callable[..., object], celery_id: str, result: object, state: str, traceback: object = None, **options: Any
) -> object:
    """Store a result with its traceback masked, and without the arguments that `result_extended` would add."""
    if options.get("request") is not None:
        options["request"] = copy.copy(options["request"])
        vars(options["request"]).update(args=[], kwargs={})
    return store(celery_id, result, state, masked(traceback) if isinstance(traceback, str) else traceback, **options)


def _prepare_exception(prepare: Callable[..., Any], *args: object, **kwargs: object) -> object:
    prepared = prepare(*args, **kwargs)
    if isinstance(prepared, dict):  # the form for serializers such as JSON
        return {**prepared, "exc_message": masked_json(list(prepared["exc_message"]))}
    # This serializer takes the exception object itself. A copy is masked, because the task's hooks get the original.
    prepared = copy.copy(prepared)
    prepared.args = tuple(map(masked_json, prepared.args))
    vars(prepared).update({name: masked_json(value) for name, value in vars(prepared).items()})
    return prepared
