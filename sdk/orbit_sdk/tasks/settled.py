"""The rules of `on_settled` that Django tasks and App tasks share.

A task is *settled* when the reconciliation of its unknown outcome ends it. Workers then enqueue its *follower*: the
task that `on_settled` names, which gets the same arguments and the outcome. The second half of this module compares
signatures, for followers and for reconcile functions.
"""

import inspect
import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.encoding import signatures
from orbit_sdk.encoding.references import reference_of
from orbit_sdk.errors import NotFound, PermissionDenied
from orbit_sdk.models.tasks import Task
from orbit_sdk.tasks.endings import Ending

_log = logging.getLogger("orbit_sdk.settled")
SIGNATURE_WARNING = "The on_settled task {follower}{takes} cannot take the arguments of {task}{passes} and `outcome`."


def is_too_late(client: OrbitClient, ending: Ending, settled: Task) -> bool:
    """Whether the follower can no longer be enqueued, because the task's sensitive arguments were erased.

    That is logged as an error, unless the follower was enqueued before the erasure.
    """
    if settled.erased_at is None:
        return False
    try:
        # This only tests whether the follower exists, by the ID that its idempotency key determines.
        client.get_task(reference_of(follower_key(ending)))
    except (NotFound, PermissionDenied):
        _log.error("The on_settled task of task %s is skipped: its sensitive arguments were erased.", settled.task_id)
    return True


def follower_key(ending: Ending) -> str:
    """The idempotency key of the `on_settled` task, which is the same in every process and every release."""
    return f"settled:{ending.task_id}:{ending.revision}"


def follower_kwargs(
    function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any], settled: Task, *, takes_context: bool
) -> dict[str, Any]:
    """Return the keyword arguments for the follower's `function`: `kwargs` and `outcome`.

    `result` is added if the function has that parameter and no other argument binds it.
    """
    with_outcome = {**kwargs, "outcome": str(settled.state)}
    signature = signatures.signature_of(function)
    context = [None] if takes_context else []
    try:
        # This raises if the function cannot take `result`, or if one of the task's arguments already fills it.
        signature.bind_partial(*context, *args, **with_outcome, result=None)
    except TypeError:
        return with_outcome
    return {**with_outcome, "result": settled.result} if "result" in signature.parameters else with_outcome


def can_follow(original: inspect.Signature, follower: inspect.Signature) -> bool:
    """Whether at least one call of a task, with `outcome` added, would fit its `on_settled` task.

    If none would, the user gets SIGNATURE_WARNING. Neither signature includes the context.
    """
    parameters = list(original.parameters.values())
    if _has_variadic(parameters):
        return _binds(follower.bind_partial, positional=0, keywords=["outcome"])  # The other arguments are unknown.
    additions = [["outcome"]]
    if "result" in follower.parameters:
        additions.append(["outcome", "result"])
    return any(
        _binds(follower.bind, positional, [*keywords, *added])
        for positional, keywords in _possible_calls(parameters)
        for added in additions
    )


def can_take_calls(original: inspect.Signature, other: inspect.Signature) -> bool:
    """Whether `other`, such as a reconcile function, can be called with the arguments of the task `original`.

    It must accept a call with only the task's required arguments, and a call with all the task's arguments.
    """
    parameters = list(original.parameters.values())
    if _has_variadic(parameters):
        return True  # The arguments are unknown.
    accepted_counts = set()  # of arguments, in the calls that `other` accepts
    for positional, keywords in _possible_calls(parameters):
        if _binds(other.bind, positional, keywords):
            accepted_counts.add(positional + len(keywords))
    required_count = sum(parameter.default is parameter.empty for parameter in parameters)
    return required_count in accepted_counts and len(parameters) in accepted_counts


def signature_of(function: Callable[..., Any], *, takes_context: bool) -> inspect.Signature:
    """The signature of a task's function as its callers see it."""
    signature = signatures.signature_of(function)
    return signature.replace(parameters=list(signature.parameters.values())[1:]) if takes_context else signature


def _has_variadic(parameters: Sequence[inspect.Parameter]) -> bool:
    return any(parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD) for parameter in parameters)


def _possible_calls(parameters: Sequence[inspect.Parameter]) -> Iterator[tuple[int, list[str]]]:
    """Yield ways to call a function, each as its number of positional arguments and the names of the others.

    For `def f(a, b=0)`, the calls with only the required argument come first: `(0, ["a"])` and `(1, [])`. Then the
    optional arguments are added one by one: `(0, ["a", "b"])`, `(1, ["b"])` and `(2, [])`.
    """
    optional = [parameter.name for parameter in parameters if parameter.default is not parameter.empty]
    for count in range(len(optional) + 1):
        omitted = optional[count:]
        passed = [parameter for parameter in parameters if parameter.name not in omitted]
        positional_max = sum(parameter.kind is not parameter.KEYWORD_ONLY for parameter in passed)
        for positional in range(positional_max + 1):
            yield positional, [parameter.name for parameter in passed[positional:]]


def _binds(bind: Callable[..., object], positional: int, keywords: Sequence[str]) -> bool:
    """Whether a signature's `bind` accepts this number of positional arguments and these keywords."""
    try:
        bind(*[None] * positional, **dict.fromkeys(keywords))
    except TypeError:
        return False
    return True
