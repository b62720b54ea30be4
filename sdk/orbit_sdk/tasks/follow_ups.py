"""Builds the arguments of follow-up tasks, and checks their signatures, which here never include the context.

Besides its cause's arguments, an `on_failure` task gets those of `_FAILURE_DETAILS` that it has parameters for. An
`on_settled` task gets `outcome`, and `result` if it has that parameter.
"""

import inspect
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from orbit_sdk.encoding import signatures

ON_FAILURE, ON_SETTLED = OPTIONS = ("on_failure", "on_settled")
_FAILURE_DETAILS = ("state", "error", "result_id")


class Cause(NamedTuple):
    """A task that has ended in Orbit, or an outbox entry that has failed."""

    option: str  # ON_FAILURE or ON_SETTLED
    key: str  # the follow-up task's idempotency key, which no release may change
    id: str  # of the task, or the reference of the entry
    handler: str
    handler_version: str
    payload: Any
    sensitive: bool
    tags: Collection[str]
    state: str
    error: dict[str, str] | None
    restore_token: str | None  # set if the follow-up task may have run before a restore
    result: Any = None


def follow_up_kwargs(
    cause: Cause,
    original: inspect.Signature,
    follow_up: inspect.Signature,
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
) -> dict[str, Any]:
    if cause.option == ON_FAILURE:
        details = {"state": cause.state, "error": cause.error, "result_id": cause.id}
        return {name: details[name] for name in _failure_details(original, follow_up)} | dict(kwargs)
    with_outcome = {**kwargs, "outcome": cause.state}
    try:
        # This raises if the function cannot take `result`, or if one of the task's arguments already fills it.
        follow_up.bind_partial(*args, **with_outcome, result=None)
    except TypeError:
        return with_outcome
    return {**with_outcome, "result": cause.result} if "result" in follow_up.parameters else with_outcome


def signature_warning(
    option: str, task: str, passes: inspect.Signature, follow_up: str, takes: inspect.Signature
) -> str | None:
    """Return a warning if the follow-up task cannot take the task's arguments.

    `passes` is the signature of the task, and `takes` is that of the follow-up task.
    """
    can_follow = _can_follow_failure if option == ON_FAILURE else _can_follow_settlement
    if can_follow(passes, takes):
        return None
    added = "" if option == ON_FAILURE else " and `outcome`"
    return f"The {option} task {follow_up}{takes} cannot take the arguments of {task}{passes}{added}."


def _failure_details(original: inspect.Signature, follow_up: inspect.Signature) -> list[str]:
    """Return the names of the details that the follow-up task gets.

    A parameter that both functions have gets the task's argument, and not the failure's detail.
    """
    return [name for name in _FAILURE_DETAILS if name in follow_up.parameters and name not in original.parameters]


def _can_follow_failure(original: inspect.Signature, follow_up: inspect.Signature) -> bool:
    details = _failure_details(original, follow_up)
    other_parameters = [parameter for parameter in follow_up.parameters.values() if parameter.name not in details]
    takes_arguments = can_take_calls(original, follow_up.replace(parameters=other_parameters))
    # Details are passed by keyword, so the task's positional arguments must not fill their parameters.
    filled_by_position = _positional_names(follow_up)[: len(_positional_names(original))]
    return takes_arguments and set(details).isdisjoint(filled_by_position)


def _positional_names(signature: inspect.Signature) -> list[str]:
    # The kinds are ordered, so this also includes positional-only parameters.
    return [one.name for one in signature.parameters.values() if one.kind <= one.POSITIONAL_OR_KEYWORD]


def _can_follow_settlement(original: inspect.Signature, follow_up: inspect.Signature) -> bool:
    """Whether at least one call of a task, with `outcome` added, would fit its `on_settled` task."""
    parameters = list(original.parameters.values())
    if _has_variadic(parameters):
        return _binds(follow_up.bind_partial, positional=0, keywords=["outcome"])  # The other arguments are unknown.
    additions = [["outcome"]]
    if "result" in follow_up.parameters:
        additions.append(["outcome", "result"])
    return any(
        _binds(follow_up.bind, positional, [*keywords, *added])
        for positional, keywords in _possible_calls(parameters)
        for added in additions
    )


def can_take_calls(original: inspect.Signature, other: inspect.Signature) -> bool:
    """Whether `other` accepts a call with only the required arguments of `original`, and a call with all of them."""
    parameters = list(original.parameters.values())
    if _has_variadic(parameters):
        return True
    accepted_counts = set()
    for positional, keywords in _possible_calls(parameters):
        if _binds(other.bind, positional, keywords):
            accepted_counts.add(positional + len(keywords))
    required_count = sum(parameter.default is parameter.empty for parameter in parameters)
    return required_count in accepted_counts and len(parameters) in accepted_counts


def signature_of(function: Callable[..., Any], *, takes_context: bool) -> inspect.Signature:
    signature = signatures.signature_of(function)
    return signature.replace(parameters=list(signature.parameters.values())[1:]) if takes_context else signature


def _has_variadic(parameters: Sequence[inspect.Parameter]) -> bool:
    return any(parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD) for parameter in parameters)


def _possible_calls(parameters: Sequence[inspect.Parameter]) -> Iterator[tuple[int, list[str]]]:
    """Yield ways to call a function, each as its number of positional arguments and the names of the others.

    For `def f(a, b=0)`, they are `(0, ["a"])`, `(1, [])`, `(0, ["a", "b"])`, `(1, ["b"])` and `(2, [])`.
    """
    optional = [parameter.name for parameter in parameters if parameter.default is not parameter.empty]
    for count in range(len(optional) + 1):
        omitted = optional[count:]
        passed = [parameter for parameter in parameters if parameter.name not in omitted]
        positional_max = sum(parameter.kind is not parameter.KEYWORD_ONLY for parameter in passed)
        for positional in range(positional_max + 1):
            yield positional, [parameter.name for parameter in passed[positional:]]


def _binds(bind: Callable[..., object], positional: int, keywords: Sequence[str]) -> bool:
    try:
        bind(*[None] * positional, **dict.fromkeys(keywords))
    except TypeError:
        return False
    return True
