"""Converts the arguments of a Django task to JSON and back, according to the function's annotations."""

from functools import lru_cache

from orbit_sdk.contrib.django.compat import DjangoTask, TaskResult
from orbit_sdk.contrib.django.defining.payloads import Call
from orbit_sdk.errors import InvalidRequest
from orbit_sdk.limits import HELLO_HANDLERS_MAX
from orbit_sdk.tasks.call_types import CallTypes

_cached_types = lru_cache(HELLO_HANDLERS_MAX)(CallTypes)  # The cache has room for as many tasks as one worker can have.


def types_of(task: DjangoTask) -> CallTypes:
    """Return the converter for the task's arguments and return value."""
    return _cached_types(task.func, takes_context=task.takes_context, decimals_are_json=False)


def encoded(task: DjangoTask, call: Call) -> Call:
    """Return the call as it is stored. Raises TypeError, as Django does for an argument that is not JSON."""
    try:
        return Call(**types_of(task).payload(call.args, call.kwargs), priority=call.priority, reference=call.reference)
    except InvalidRequest as error:
        raise TypeError(f"{task.module_path}: {str(error).removeprefix('payload.')}") from None


def restore_arguments(result: TaskResult, call: Call, *, must_fit: bool = False) -> None:
    """Give the result's arguments their annotated types again, in place. The result was built from `call`.

    An argument that does not fit its annotation stays JSON. With `must_fit`, it raises Fail instead.
    """
    if call.typed:
        types = types_of(result.task)
        restore = types.arguments if must_fit else types.readable_arguments
        args, kwargs = restore(result.args, result.kwargs, call.typed)
        result.args[:] = args
        result.kwargs.update(kwargs)
