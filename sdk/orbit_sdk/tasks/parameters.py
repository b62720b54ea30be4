"""Matches the arguments of a call to a task's parameters as its callers see them, through its decorators."""

import inspect
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import lru_cache
from inspect import Parameter, Signature
from itertools import combinations, dropwhile, takewhile
from types import FunctionType
from typing import Any

from orbit_sdk.encoding.signatures import signature_of
from orbit_sdk.limits import HELLO_HANDLERS_MAX
from orbit_sdk.tasks.wrappers import Forwarding, forwarding_of

_DECORATORS_MAX = 32  # Closures can call each other in a circle.
_KINDS: Mapping[type, str] = {bool: "flag", int: "number", float: "number", str: "text"}
_VARIADIC = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)


@dataclass(frozen=True)
class Parameters:
    """The parameters that a caller passes. The context and what decorators supply are not among them."""

    positional: tuple[str, ...] = ()
    keywords: frozenset[str] = frozenset()
    defaults: Mapping[str, object] = field(default_factory=dict)
    var_positional: str = "*"
    var_keyword: str = "**"
    # A decorator may pass the argument in such a position to another parameter, which has another default.
    presumed_positions: frozenset[str] = frozenset()
    # Those of them whose default suits no later parameter, so a call that passes it means this one.
    distinct_defaults: frozenset[str] = frozenset()
    # Each signature that a call must fit, with the positional arguments and keywords that are added on the way to it.
    required: tuple[tuple[Signature, int, frozenset[str]], ...] = ()
    differ_from_signature: bool = False

    def check(self, args: Sequence[object], keywords: Collection[str]) -> None:
        """Raise TypeError if a call with these arguments certainly cannot reach the function."""
        for signature, leading, added in self.required:
            if repeated := added.intersection(keywords):
                raise TypeError(f"multiple values for argument {min(repeated)!r}, which a decorator supplies")
            passed = {*added, *keywords}
            if any(one.kind is one.VAR_KEYWORD for one in signature.parameters.values()):
                # `**kwargs` takes the name of a positional-only parameter, but some versions of bind() refuse it.
                passed -= {name for name, one in signature.parameters.items() if one.kind is one.POSITIONAL_ONLY}
            signature.bind(*[None] * leading, *args, **dict.fromkeys(sorted(passed)))

    def by_name(self, args: Sequence[object], kwargs: Mapping[str, object]) -> dict[str, object]:
        """The arguments by parameter. Those that fit none, such as a keyword for middleware, are kept as variadic."""
        named = dict(zip(self.positional, args, strict=False))
        others = {name: value for name, value in kwargs.items() if name in named or name not in self.keywords}
        named |= {name: value for name, value in kwargs.items() if name not in others}
        variadic = {self.var_positional: list(args[len(self.positional) :]), self.var_keyword: others}
        return named | {name: values for name, values in variadic.items() if values}

    def defaults_for(self, args: Sequence[object]) -> dict[str, object]:
        """The values that a call with these positional arguments could omit without changing its meaning."""
        doubtful = self.presumed_positions.intersection(self.positional[: len(args)]) - self.distinct_defaults
        return {name: value for name, value in self.defaults.items() if name not in doubtful}

    def behind_middleware(self) -> "Parameters":
        """Middleware may insert arguments, which moves the caller's to later parameters with other defaults."""
        optional = [name for name in self.positional if name in self.defaults]
        defaults = self.defaults
        moves = [(name, later) for name, later in combinations(optional, 2) if defaults[name] is not defaults[later]]
        doubtful = self.presumed_positions | {name for name, _ in moves}
        ambiguous = self.presumed_positions | {name for name, later in moves if _suits(defaults[name], defaults[later])}
        return replace(self, presumed_positions=doubtful, distinct_defaults=doubtful - ambiguous)

    def spellings(
        self, args: Sequence[object], kwargs: Mapping[str, object]
    ) -> Iterator[tuple[Sequence[object], Mapping[str, object]]]:
        """Other ways to write a call: with ever more arguments by position, and then with ever more defaults."""
        given = dict(zip(self.positional, args, strict=False))
        if len(given) < len(args) or given.keys() & kwargs.keys():
            return
        given |= kwargs
        omitted = [(name, value) for name, value in self.defaults.items() if name not in given]
        for count in range(len(omitted) + 1):
            by_position: list[object] = []
            by_name = given | dict(omitted[:count])
            yield (), dict(by_name)
            for name in self.positional:
                if name not in by_name:
                    break
                by_position.append(by_name.pop(name))
                yield tuple(by_position), dict(by_name)


NO_PARAMETERS = Parameters()


def parameters_of(function: Callable[..., Any], *, takes_context: bool) -> Parameters:
    read = _read_once if inspect.isfunction(function) else _read  # Another callable may not be hashable.
    return read(function, takes_context)


def read_decorators(function: Callable[..., Any], *, takes_context: bool) -> None:
    """Call this when a task is defined. By its first call, a deploy may have replaced the decorators' files."""
    if inspect.isfunction(function):
        with suppress(TypeError, ValueError):  # It has no signature. A call that needs one reports that.
            _read_once(function, takes_context)


def _suits(value: object, default: object) -> bool:
    """Whether `value` could be meant for a parameter with this default. It compares only flags, numbers and text."""
    kinds = {_KINDS.get(type(value)), _KINDS.get(type(default))}
    return None in kinds or len(kinds) == 1 or (isinstance(default, bool) and value in (0, 1))


def _read(function: Callable[..., Any], takes_context: bool) -> Parameters:
    return _after(int(takes_context), frozenset(), _through_decorators(function, _DECORATORS_MAX))


_read_once = lru_cache(HELLO_HANDLERS_MAX)(_read)


def _through_decorators(function: Callable[..., Any], levels_left: int) -> Parameters:
    if type(function) is not FunctionType or hasattr(function, "__signature__"):
        declared = replace(_declared(signature_of(function)), required=())
        is_wrapper = hasattr(function, "__wrapped__") and not hasattr(function, "__signature__")
        return replace(declared, presumed_positions=frozenset(declared.positional if is_wrapper else ()))
    signature = signature_of(function, follow_wrapped=False)
    own, has_wraps = _declared(signature), hasattr(function, "__wrapped__")
    is_variadic = any(one.kind in _VARIADIC for one in signature.parameters.values())
    forwarding = forwarding_of(function) if is_variadic and levels_left else None
    if forwarding is None:
        return replace(own, differ_from_signature=has_wraps)
    combined = _combined(own, _passed_on(forwarding, _through_decorators(forwarding.target, levels_left - 1)))
    if has_wraps:
        return combined
    # It may be no decorator, but a task that also does something else with its arguments.
    return replace(combined, required=own.required) if forwarding.only_forwards else own


def _declared(signature: Signature) -> Parameters:
    named = [one for one in signature.parameters.values() if one.kind not in _VARIADIC]
    by_kind = {one.kind: one.name for one in signature.parameters.values()}
    return Parameters(
        positional=tuple(one.name for one in named if one.kind is not one.KEYWORD_ONLY),
        keywords=frozenset(one.name for one in named if one.kind is not one.POSITIONAL_ONLY),
        defaults={one.name: one.default for one in named if one.default is not one.empty},
        var_positional=by_kind.get(Parameter.VAR_POSITIONAL, NO_PARAMETERS.var_positional),
        var_keyword=by_kind.get(Parameter.VAR_KEYWORD, NO_PARAMETERS.var_keyword),
        required=((signature, 0, frozenset()),),
    )


def _after(leading: int, keywords: frozenset[str], inner: Parameters) -> Parameters:
    """What is left for the caller if these arguments are supplied."""
    supplied = inner.positional[:leading]
    return replace(
        inner,
        positional=inner.positional[leading:],
        keywords=inner.keywords.difference(supplied),
        defaults={name: value for name, value in inner.defaults.items() if name not in supplied},
        required=tuple((signature, count + leading, names | keywords) for signature, count, names in inner.required),
    )


def _passed_on(forwarding: Forwarding, inner: Parameters) -> Parameters:
    """The parameters that a wrapper's `*args` and `**kwargs` reach."""
    counts = {call.leading for call in forwarding.calls}
    if forwarding.rearranges_args or len(counts) > 1:
        left = replace(inner, positional=())
    elif counts:
        left = _after(*next(iter(forwarding.calls)), inner)
    else:
        left = replace(inner, presumed_positions=frozenset(inner.positional))
    if forwarding.is_doubtful:
        left = replace(left, required=(), differ_from_signature=True)
    touched = inner.keywords if forwarding.changes_any_keyword else inner.keywords & forwarding.mentions
    return replace(
        left,
        defaults={name: value for name, value in left.defaults.items() if name not in touched},
        required=left.required if forwarding.only_forwards and len(forwarding.calls) == 1 else (),
        differ_from_signature=left.differ_from_signature or bool(touched) or left.positional != inner.positional,
    )


def _combined(own: Parameters, inner: Parameters) -> Parameters:
    """A wrapper's named parameters, followed by those that it passes on."""
    names = {*own.positional, *own.keywords}
    if names & {inner.var_positional, inner.var_keyword}:
        return replace(own, differ_from_signature=True)
    # Positions are known up to the first parameter that the wrapper also has.
    passed_on = takewhile(lambda name: name not in names, dropwhile(own.positional.__contains__, inner.positional))
    return replace(
        inner,
        positional=(*own.positional, *passed_on),
        keywords=own.keywords | (inner.keywords - names),
        defaults={**own.defaults, **{name: value for name, value in inner.defaults.items() if name not in names}},
        # A wrapper's own argument may make it return without calling the function.
        required=own.required if names else own.required + inner.required,
        differ_from_signature=inner.differ_from_signature or bool(names),
    )
