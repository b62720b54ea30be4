"""Reads from a decorator's source how its wrapper passes on `*args` and `**kwargs`.

A signature cannot show this: with `functools.wraps`, a wrapper that calls `function(session, *args)` has the same one
as a wrapper that calls `function(*args)`.

A call is *plain* if it has the form `function(a, b, *args, c=c, **kwargs)`.
"""

import ast
import inspect
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from tokenize import TokenError
from types import FunctionType
from typing import Any, NamedTuple

_STARTED_AT = time.time()


class OwnArguments(NamedTuple):
    """What a wrapper passes besides `*args` and `**kwargs`."""

    leading: int  # the number of positional arguments before `*args`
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
    """Compare ctimes, because a deploy can keep a file's modification time, or switch a link on its path."""
    try:
        statuses = [file.stat(), *(path.lstat() for path in (file, *file.parents) if path.is_symlink())]
    except OSError:
        return True
    return any(status.st_ctime >= _STARTED_AT for status in statuses)


class _Source:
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
        # A plain call uses `args` and `kwargs` once each.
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
        unpacked = [_name(keyword.value) for keyword in call.keywords if keyword.arg is None]
        expected = [self._kwargs] if self._kwargs else []
        if not self._passes_args(call) or unpacked != expected:
            return None
        leading = sum(not isinstance(argument, ast.Starred) for argument in call.args)
        return OwnArguments(leading, frozenset(keyword.arg for keyword in call.keywords if keyword.arg))

    def _passes_args(self, call: ast.Call) -> bool:
        unpacked = [_name(argument.value) for argument in call.args if isinstance(argument, ast.Starred)]
        if not self._args:
            return not unpacked
        return unpacked == [self._args] and isinstance(call.args[-1], ast.Starred)

    def _rebinds_args(self, node: ast.AST) -> bool:
        return isinstance(node, ast.Name) and node.id == self._args and isinstance(node.ctx, ast.Store)

    def _changes_any_keyword(self, node: ast.AST) -> bool:
        match node:
            case ast.Name(id=self._kwargs, ctx=ast.Store()):  # kwargs = ...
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
