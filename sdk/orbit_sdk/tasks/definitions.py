"""Finds the source of a loaded function, whose file a deploy may have replaced since its import."""

import ast
import linecache
import time
import warnings
from collections.abc import Iterator
from functools import lru_cache
from pathlib import Path
from types import CodeType, FunctionType
from typing import NamedTuple

_FILES_MAX = 16
_STARTED_AT = time.time()


class Definition(NamedTuple):
    node: ast.FunctionDef | ast.AsyncFunctionDef
    is_exact: bool  # It compiles to the loaded code.


def definition_of(function: FunctionType) -> Definition | None:
    """Return None if the function's file no longer has its `def` statement."""
    loaded = function.__code__
    linecache.checkcache(loaded.co_filename)
    text = "".join(linecache.getlines(loaded.co_filename, function.__globals__))
    namesakes = [(node, code) for node, code in _functions_in(text) if code.co_name == loaded.co_name]
    in_place = [(node, code) for node, code in namesakes if code.co_firstlineno == loaded.co_firstlineno]
    for node, code in in_place + namesakes:
        if _without_lines(code) == _without_lines(loaded):
            return Definition(node, is_exact=True)
    # An import hook, such as a type checker's, makes the loaded code differ from an unchanged file.
    return Definition(in_place[0][0], is_exact=False) if in_place and _is_unchanged(loaded.co_filename) else None


@lru_cache(_FILES_MAX)
def _functions_in(text: str) -> list[tuple[ast.FunctionDef | ast.AsyncFunctionDef, CodeType]]:
    try:
        with warnings.catch_warnings(action="ignore"):  # The import has shown them.
            tree, module = ast.parse(text), compile(text, "<source>", "exec", dont_inherit=True)
    except (SyntaxError, ValueError):  # The file is being written.
        return []
    nodes = {
        (node.name, node.decorator_list[0].lineno if node.decorator_list else node.lineno): node
        for node in ast.walk(tree)
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    }
    return [(found, code) for code in _nested(module) if (found := nodes.get((code.co_name, code.co_firstlineno)))]


def _nested(code: CodeType) -> Iterator[CodeType]:
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield constant
            yield from _nested(constant)


def _without_lines(code: CodeType) -> CodeType:
    constants = tuple(_without_lines(one) if isinstance(one, CodeType) else one for one in code.co_consts)
    return code.replace(co_firstlineno=1, co_linetable=b"", co_consts=constants)


def _is_unchanged(filename: str) -> bool:
    try:
        status = Path(filename).stat()
    except OSError:
        return False
    return max(status.st_mtime, status.st_ctime) < _STARTED_AT
