"""Matches the arguments of a call to a task's parameters as its callers see them, through its decorators.

Keys need this, because `send(1)` and `send(user_id=1)` are the same call, even if a decorator supplies `session` to
`def send(session, user_id)`.

How a wrapper passes on its arguments is read from its source. A signature cannot show it: with `functools.wraps`, a
wrapper that calls `function(session, *args)` has the same one as a wrapper that calls `function(*args)`.

A wrapper's call is *plain* if it has the form `function(a, b, *args, c=c, **kwargs)`. A position is *presumed* if a
decorator or middleware may insert arguments before it, so that a value there may reach a later parameter.
"""

import ast
import inspect
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import lru_cache
from inspect import Parameter, Signature
from itertools import combinations, dropwhile, takewhile
from pathlib import Path
from tokenize import TokenError
from types import FunctionType
from typing import Any, NamedTuple

from orbit_sdk.contract.limits import HELLO_HANDLERS_MAX
from orbit_sdk.encoding.signatures import signature_of

_DECORATORS_MAX = 32  # Closures can call each other in a circle.
# Values of one kind are interchangeable as arguments (see `_could_be_meant_for`).
_KINDS: Mapping[type, str] = {bool: "flag", int: "number", float: "number", str: "text"}
_VARIADIC = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)

_SHAPES_KEPT = 16  # for each function; with `**kwargs`, its calls can have any number

_STARTED_AT = time.time()


class _RequiredFit(NamedTuple):
    """A signature that a call must fit, once the context and the decorators' arguments are added."""

    signature: Signature
    leading: int  # the positional arguments that are put before the caller's
    added_keywords: frozenset[str]


@dataclass(frozen=True)
class Parameters:
    """The parameters that a caller passes. The context and what decorators supply are not among them."""

    positional: tuple[str, ...] = ()
    keywords: frozenset[str] = frozenset()
    defaults: Mapping[str, object] = field(default_factory=dict)
    var_positional: str = "*"  # the name of `*args`; the default cannot clash with a parameter's name
    var_keyword: str = "**"
    presumed_positions: frozenset[str] = frozenset()
    # The presumed positions whose default cannot be meant for a later parameter, as `full` in `(full=False, pages=10)`.
    distinct_defaults: frozenset[str] = frozenset()
    required: tuple[_RequiredFit, ...] = ()  # what `check` tests; if it is empty, no call is refused
    differ_from_signature: bool = False  # The signature that `inspect` reports does not describe the calls.
    # The *shapes* of calls that have passed `check`: the number of positional arguments, and the keywords.
    _fitting: set[tuple[object, ...]] = field(default_factory=set, init=False, repr=False, compare=False)

    def check(self, args: Sequence[object], keywords: Collection[str]) -> None:
        """Raise TypeError if a call with these arguments certainly cannot reach the function."""
        shape = (len(args), *keywords)
        if shape in self._fitting:
            return
        for signature, leading, added in self.required:
            repeated = added.intersection(keywords)
            if repeated:
                raise TypeError(f"multiple values for argument {min(repeated)!r}, which a decorator supplies")
            passed = {*added, *keywords}
            declared = signature.parameters.values()
            if any(parameter.kind is Parameter.VAR_KEYWORD for parameter in declared):
                # `**kwargs` takes the name of a positional-only parameter, but some versions of bind() refuse it.
                passed -= {parameter.name for parameter in declared if parameter.kind is Parameter.POSITIONAL_ONLY}
            signature.bind(*[None] * leading, *args, **dict.fromkeys(sorted(passed)))
        if len(self._fitting) < _SHAPES_KEPT:
            self._fitting.add(shape)

    def by_name(self, args: Sequence[object], kwargs: Mapping[str, object]) -> dict[str, object]:
        """Map parameter names to arguments. Those that fit none go under the names of `*args` and `**kwargs`."""
        named = dict(zip(self.positional, args, strict=False))
        others = {name: value for name, value in kwargs.items() if name in named or name not in self.keywords}
        named |= {name: value for name, value in kwargs.items() if name not in others}
        variadic = {self.var_positional: list(args[len(self.positional) :]), self.var_keyword: others}
        return named | {name: values for name, values in variadic.items() if values}

    def defaults_for(self, args: Sequence[object]) -> dict[str, object]:
        """Return the defaults that a call with these positional arguments could omit without changing its meaning.

        Take `def fetch(session, offset=0, limit=10)`, where middleware inserts `session`. In `fetch(5, 0)`, the 0 seems
        to be the default of `offset`, but it goes to `limit`. So `fetch(5, 0)` and `fetch(5)` are different calls.
        """
        passed_by_position = self.positional[: len(args)]
        doubtful = self.presumed_positions.intersection(passed_by_position) - self.distinct_defaults
        return {name: value for name, value in self.defaults.items() if name not in doubtful}

    def behind_middleware(self) -> Parameters:
        """Return these parameters for a task with middleware, which may insert arguments.

        That can change a call's meaning only where a later parameter has another default, so those become presumed.
        """
        optional = [name for name in self.positional if name in self.defaults]
        presumed = set()
        ambiguous = set()  # Their default could also be a value for a later parameter.
        for name, later_name in combinations(optional, 2):
            default, later_default = self.defaults[name], self.defaults[later_name]
            if default is later_default:
                continue
            presumed.add(name)
            if _could_be_meant_for(default, later_default):
                ambiguous.add(name)
        return replace(
            self,
            presumed_positions=self.presumed_positions | presumed,
            distinct_defaults=frozenset(presumed - ambiguous - self.presumed_positions),
        )

    def spellings(
        self, args: Sequence[object], kwargs: Mapping[str, object]
    ) -> Iterator[tuple[Sequence[object], Mapping[str, object]]]:
        """Yield the equivalent ways to write a call, by position or name and with or without defaults."""
        given = dict(zip(self.positional, args, strict=False))
        has_unnamed_argument = len(given) < len(args)
        if has_unnamed_argument or given.keys() & kwargs.keys():  # Such a call cannot be written by name alone.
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
    read = _read_cached if inspect.isfunction(function) else _read  # Another callable may not be hashable.
    return read(function, takes_context)


def read_decorators(function: Callable[..., Any], *, takes_context: bool) -> None:
    """Fill the cache of `parameters_of` when a task is defined, before a deploy can replace its decorators' files."""
    if inspect.isfunction(function):
        with suppress(TypeError, ValueError):  # It has no signature. A call that needs one reports that.
            _read_cached(function, takes_context)


def _could_be_meant_for(value: object, default: object) -> bool:
    """Whether a caller might pass `value` for a parameter that has this default, judging by their types."""
    value_kind, default_kind = _KINDS.get(type(value)), _KINDS.get(type(default))
    if value_kind is None or default_kind is None or value_kind == default_kind:
        return True
    return isinstance(default, bool) and value in (0, 1)  # A caller may write 0 or 1 for a flag.


def _read(function: Callable[..., Any], takes_context: bool) -> Parameters:
    parameters = _through_decorators(function, _DECORATORS_MAX)
    return _after_supplying(leading=int(takes_context), keywords=frozenset(), inner=parameters)


# The cache has room for as many tasks as one worker can have.
_read_cached = lru_cache(HELLO_HANDLERS_MAX)(_read)


def _through_decorators(function: Callable[..., Any], levels_left: int) -> Parameters:
    """Return the function's parameters, combined with those of the functions that it wraps."""
    has_wraps = hasattr(function, "__wrapped__")
    has_explicit_signature = hasattr(function, "__signature__")
    if type(function) is not FunctionType or has_explicit_signature:
        # Its source is not read, so no call is refused. A wrapper without a stated signature may move arguments.
        declared = _declared(signature_of(function))
        presumed = declared.positional if has_wraps and not has_explicit_signature else ()
        return replace(declared, required=(), presumed_positions=frozenset(presumed))

    signature = signature_of(function, follow_wrapped=False)
    own = _declared(signature)
    is_variadic = any(parameter.kind in _VARIADIC for parameter in signature.parameters.values())
    forwarding = forwarding_of(function) if is_variadic and levels_left else None
    if forwarding is None:
        return replace(own, differ_from_signature=has_wraps)

    inner = _through_decorators(forwarding.target, levels_left - 1)
    combined = _combined(own, _passed_on(forwarding, inner))
    if has_wraps:
        return combined
    # Without `functools.wraps`, this may be a task that happens to call another, and not a decorator.
    return replace(combined, required=own.required) if forwarding.only_forwards else own


def _declared(signature: Signature) -> Parameters:
    named = [parameter for parameter in signature.parameters.values() if parameter.kind not in _VARIADIC]
    by_kind = {parameter.kind: parameter.name for parameter in signature.parameters.values()}
    return Parameters(
        positional=tuple(parameter.name for parameter in named if parameter.kind is not parameter.KEYWORD_ONLY),
        keywords=frozenset(parameter.name for parameter in named if parameter.kind is not parameter.POSITIONAL_ONLY),
        defaults={parameter.name: parameter.default for parameter in named if parameter.default is not parameter.empty},
        var_positional=by_kind.get(Parameter.VAR_POSITIONAL, NO_PARAMETERS.var_positional),
        var_keyword=by_kind.get(Parameter.VAR_KEYWORD, NO_PARAMETERS.var_keyword),
        required=(_RequiredFit(signature, leading=0, added_keywords=frozenset()),),
    )


def _after_supplying(leading: int, keywords: frozenset[str], inner: Parameters) -> Parameters:
    """Return what is left of `inner` for the caller if `leading` positional arguments and `keywords` are supplied."""
    supplied = inner.positional[:leading]
    return replace(
        inner,
        positional=inner.positional[leading:],
        keywords=inner.keywords.difference(supplied),
        defaults={name: value for name, value in inner.defaults.items() if name not in supplied},
        required=tuple(
            _RequiredFit(fit.signature, fit.leading + leading, fit.added_keywords | keywords) for fit in inner.required
        ),
    )


def _passed_on(forwarding: Forwarding, inner: Parameters) -> Parameters:
    """Return the parameters of the wrapped function, `inner`, that a wrapper's `*args` and `**kwargs` reach."""
    leading_counts = {call.leading for call in forwarding.calls}
    if forwarding.rearranges_args or len(leading_counts) > 1:  # No position can be matched to a parameter.
        reached = replace(inner, positional=())
    elif leading_counts:
        call = next(iter(forwarding.calls))
        reached = _after_supplying(call.leading, call.keywords, inner)
    else:  # The source shows no direct call, so presume that the wrapper keeps the positions.
        reached = replace(inner, presumed_positions=frozenset(inner.positional))
    if forwarding.is_doubtful:
        reached = replace(reached, required=(), differ_from_signature=True)

    # The wrapper may set any keyword that its source mentions, so omitting one need not mean the function's default.
    wrapper_may_set = inner.keywords if forwarding.changes_any_keyword else inner.keywords & forwarding.mentions
    has_one_known_call = forwarding.only_forwards and len(forwarding.calls) == 1
    return replace(
        reached,
        defaults={name: value for name, value in reached.defaults.items() if name not in wrapper_may_set},
        # A signature may refuse a call only if it is certain what the wrapper passes.
        required=reached.required if has_one_known_call else (),
        differ_from_signature=reached.differ_from_signature
        or bool(wrapper_may_set)
        or reached.positional != inner.positional,
    )


def _combined(own: Parameters, inner: Parameters) -> Parameters:
    """Return a wrapper's `own` parameters, followed by the `inner` ones that its `*args` and `**kwargs` reach."""
    own_names = {*own.positional, *own.keywords}
    # `by_name` could not tell the wrapper's parameter from the inner `*args` or `**kwargs` of the same name.
    if own_names & {inner.var_positional, inner.var_keyword}:
        return replace(own, differ_from_signature=True)
    # For `wrapper(user, *args)` around `function(user, page)`, `user` is listed once, and `page` follows it. If a name
    # of the wrapper's appears again further on, the positions from there on are unknown.
    after_shared_start = dropwhile(lambda name: name in own.positional, inner.positional)
    passed_on = takewhile(lambda name: name not in own_names, after_shared_start)
    return replace(
        inner,
        positional=(*own.positional, *passed_on),
        keywords=own.keywords | (inner.keywords - own_names),
        defaults={**own.defaults, **{name: value for name, value in inner.defaults.items() if name not in own_names}},
        # With a parameter of its own, such as `dry_run`, a wrapper may never call the function. So a call need not fit
        # the function's signature.
        required=own.required if own_names else own.required + inner.required,
        differ_from_signature=inner.differ_from_signature or bool(own_names),
    )


class OwnArguments(NamedTuple):
    """What a wrapper passes besides `*args` and `**kwargs`."""

    leading: int
    keywords: frozenset[str]


@dataclass(frozen=True)
class Forwarding:
    """How a wrapper calls `target`. The defaults describe a wrapper whose source cannot be read."""

    target: Callable[..., Any]
    # Empty if the wrapper has no call of the target, or one that is not plain.
    calls: frozenset[OwnArguments] = frozenset()
    # The wrapper assigns to `args`, or calls the target without `*args` in last place.
    rearranges_args: bool = False
    # The wrapper can set a keyword whose name is not in its source.
    changes_any_keyword: bool = False
    # The wrapper may read or change the keywords with these names.
    mentions: frozenset[str] = frozenset()
    only_forwards: bool = False  # It uses `args` and `kwargs` for nothing but these calls.
    # The source is missing or may differ from the running code, so it must not be used to refuse a call.
    is_doubtful: bool = False


def forwarding_of(wrapper: Callable[..., Any]) -> Forwarding | None:
    """Return how `wrapper` calls the function that it wraps, or None if it wraps none.

    Without `functools.wraps`, the target is the one variable of the closure that gets plain calls, if any.
    """
    wrapped = getattr(wrapper, "__wrapped__", None)
    closure = _closure_of(wrapper)
    if not closure or not isinstance(wrapper, FunctionType):
        return None if wrapped is None else Forwarding(wrapped)
    source = _source_of(wrapper)
    if source is None:
        return None if wrapped is None else Forwarding(wrapped, is_doubtful=True)
    if wrapped is not None:
        names_of_wrapped = [name for name in closure if closure[name] is wrapped]
        return source.forwarding(wrapped, source.calls_of(names_of_wrapped))

    called = [name for name in closure if source.has_plain_call_of(name)]
    if len(called) != 1:
        return None
    target = closure[called[0]]
    if not inspect.isfunction(target):
        return None
    return source.forwarding(target, source.calls_of(called))


def _closure_of(function: object) -> dict[str, object]:
    closure: dict[str, object] = {}
    if isinstance(function, FunctionType):
        for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
            with suppress(ValueError):  # The variable has no value.
                closure[name] = cell.cell_contents
    return closure


def _source_of(function: FunctionType) -> _Source | None:
    code = function.__code__
    try:
        # A nested function's source is indented, so it is parsed as the body of an `if`. `textwrap.dedent` would fail
        # if the function contains a multi-line string.
        tree = ast.parse(f"if True:\n{inspect.getsource(code)}")
    except OSError, SyntaxError, TokenError:  # The file is missing, or has changed since its import.
        return None
    match tree.body:
        case [ast.If(body=[ast.FunctionDef() | ast.AsyncFunctionDef() as definition])] if (
            definition.name == code.co_name
        ):
            return _Source(definition, is_doubtful=_may_have_changed(Path(code.co_filename)))
    return None


def _may_have_changed(file: Path) -> bool:
    """Whether the file is newer than this process. A deploy can keep its mtime or switch a link, so use ctimes."""
    try:
        statuses = [file.stat(), *(path.lstat() for path in (file, *file.parents) if path.is_symlink())]
    except OSError:
        return True
    return any(status.st_ctime >= _STARTED_AT for status in statuses)


class _Source:
    """The syntax tree of a wrapper, which shows how it uses its `*args` and `**kwargs`."""

    def __init__(self, definition: ast.FunctionDef | ast.AsyncFunctionDef, *, is_doubtful: bool) -> None:
        self._is_doubtful = is_doubtful
        self._nodes = [node for statement in definition.body for node in ast.walk(statement)]
        self._args = definition.args.vararg.arg if definition.args.vararg else None
        self._kwargs = definition.args.kwarg.arg if definition.args.kwarg else None

    def calls_of(self, names: Sequence[str]) -> list[ast.Call]:
        return [node for node in self._nodes if isinstance(node, ast.Call) and _name(node.func) in names]

    def has_plain_call_of(self, name: str) -> bool:
        return any(self.own_arguments(call) is not None for call in self.calls_of([name]))

    def forwarding(self, target: Callable[..., Any], calls: Sequence[ast.Call]) -> Forwarding:
        plain = [arguments for arguments in map(self.own_arguments, calls) if arguments is not None]
        are_plain = bool(calls) and len(plain) == len(calls)
        variables = [name for name in (self._args, self._kwargs) if name]
        # A plain call uses `args` and `kwargs` once each, so any further use means that the wrapper does more.
        uses = sum(_name(node) in variables for node in self._nodes)
        strings = {node.value for node in self._nodes if isinstance(node, ast.Constant) and isinstance(node.value, str)}
        keywords = {node.arg for node in self._nodes if isinstance(node, ast.keyword) and node.arg}
        return Forwarding(
            target,
            calls=frozenset(plain if are_plain else ()),
            rearranges_args=any(map(self._rebinds_args, self._nodes)) or not all(map(self._passes_args, calls)),
            changes_any_keyword=any(map(self._changes_any_keyword, self._nodes)),
            mentions=frozenset(strings | keywords),
            only_forwards=are_plain and uses == len(variables) * len(calls),
            is_doubtful=self._is_doubtful,
        )

    def own_arguments(self, call: ast.Call) -> OwnArguments | None:
        """Return what a plain call passes besides `*args` and `**kwargs`, or None for any other call."""
        unpacked = [_name(keyword.value) for keyword in call.keywords if keyword.arg is None]
        expected = [self._kwargs] if self._kwargs else []
        if not self._passes_args(call) or unpacked != expected:
            return None
        leading = sum(not isinstance(argument, ast.Starred) for argument in call.args)
        return OwnArguments(leading, frozenset(keyword.arg for keyword in call.keywords if keyword.arg))

    def _passes_args(self, call: ast.Call) -> bool:
        """Whether the call ends its positional arguments with the wrapper's `*args`, if any, and unpacks no others."""
        unpacked = [_name(argument.value) for argument in call.args if isinstance(argument, ast.Starred)]
        if not self._args:
            return not unpacked
        return unpacked == [self._args] and isinstance(call.args[-1], ast.Starred)

    def _rebinds_args(self, node: ast.AST) -> bool:
        return isinstance(node, ast.Name) and node.id == self._args and isinstance(node.ctx, ast.Store)

    def _changes_any_keyword(self, node: ast.AST) -> bool:
        match node:
            case ast.Name(id=self._kwargs, ctx=ast.Store()):
                return True
            case ast.Subscript(value=ast.Name(id=self._kwargs), ctx=ast.Store(), slice=key):  # kwargs[key] = ...
                return not isinstance(key, ast.Constant)
            case ast.Call(func=ast.Attribute(ast.Name(id=self._kwargs), "setdefault" | "update"), args=[key, *_]):
                return not isinstance(key, ast.Constant)
            case ast.keyword(arg=None, value=unpacked):  # function(**other)
                return _name(unpacked) != self._kwargs
        return False


def _name(node: ast.AST) -> str:
    return node.id if isinstance(node, ast.Name) else ""
