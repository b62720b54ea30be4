"""Converts the arguments of a Django task to JSON and back, according to the function's annotations."""

from functools import lru_cache

from orbit_sdk.contract.limits import HELLO_HANDLERS_MAX
from orbit_sdk.contrib.django.compat import DjangoTask, TaskResult
from orbit_sdk.contrib.django.defining.payloads import Call
from orbit_sdk.errors import InvalidRequest
from orbit_sdk.tasks.call_types import CallTypes

_cached_types = lru_cache(HELLO_HANDLERS_MAX)(CallTypes)


def types_of(task: DjangoTask) -> CallTypes:
    return _cached_types(task.func, takes_context=task.takes_context, decimals_are_json=False)


def encoded(task: DjangoTask, call: Call) -> Call:
    """Return the call as it is stored. Raises TypeError, as Django does for an argument that is not JSON."""
    try:
        return Call(**types_of(task).payload(call.args, call.kwargs), priority=call.priority, reference=call.reference)
    except InvalidRequest as error:
        raise TypeError(f"{task.module_path}: {str(error).removeprefix('payload.')}") from None


def restore_arguments(result: TaskResult, call: Call, *, must_fit: bool = False) -> None:
    """Restore the arguments' types in place. One that does not fit stays JSON, or with `must_fit` raises Fail."""
    if call.typed:
        types = types_of(result.task)
        restore = types.arguments if must_fit else types.readable_arguments
        args, kwargs = restore(result.args, result.kwargs, call.typed)
        result.args[:] = args
        result.kwargs.update(kwargs)
