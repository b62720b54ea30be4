"""Runs the imports that a release has inside its functions. They can load new files into an old process."""

import ast
import sys
from pathlib import Path

from orbit_sdk.shared.version import VERSION

PREVIOUS = Path("previous/sdk")
# Only Django's ImmediateBackend needs this. A process of 1.7.0 must restart before it first uses that backend.
UNSUPPORTED = ["import immediate"] if VERSION == "1.7.0" else []


def failures(without=()):
    """Try those of every module that this process has loaded, and describe the ones that fail."""
    modules = [name for name in list(sys.modules) if name.partition(".")[0] == "orbit_sdk"]
    statements = sorted({statement for name in modules for statement in _late_imports(name)})
    assert statements
    failed = []
    for statement in statements:
        if any(name in statement for name in (*without, *UNSUPPORTED)):
            continue
        try:
            exec(statement, {})  # noqa: S102
        except Exception as error:
            failed.append(f"{statement}: {error!r}")
    return failed


def _late_imports(module):
    path = PREVIOUS.joinpath(*module.split("."))
    path = path / "__init__.py" if path.is_dir() else path.with_suffix(".py")
    if not path.exists() or "    from orbit_sdk" not in (source := path.read_text()):
        return
    for function in ast.walk(ast.parse(source)):
        if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
            for node in ast.walk(function):
                if isinstance(node, ast.ImportFrom) and node.module.startswith("orbit_sdk"):
                    yield ast.unparse(node)
