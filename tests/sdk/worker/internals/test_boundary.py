"""Only the `internals` modules use the private names of other libraries (docs/internals/patches.md)."""

import ast
import pkgutil
import re
from pathlib import Path

import pytest

import orbit_sdk

ROOT = Path(orbit_sdk.__file__).parent
DOCUMENTED = {
    *("_meta", "_state", "_default_manager", "_base_manager"),  # of models
    *("_asdict", "_field_defaults", "_fields", "_make", "_replace"),  # of named tuples
    *("_exit", "_getframe", "_current_frames"),
}
UNDOCUMENTED = {
    *("atomic_blocks", "commit_on_exit", "execute_wrappers", "run_on_commit", "savepoint_ids", "can_fast_delete"),
    *("get_child_arguments", "normalize_json", "threadlocal", "thread_sensitive_context", "context_to_thread_executor"),
    *("loggerDict", "popen_fork", "resource_tracker", "Finalize"),
    *("task_has_custom", "build_tracer", "worker_fixup", "receivers"),
}
ACCESSORS = ("getattr", "setattr", "hasattr", "delattr", "object.__setattr__")


def test_the_sdk_uses_private_names_only_in_its_internals():
    paths = [path.relative_to(ROOT) for path in ROOT.rglob("*.py")]
    sources = {str(path): (ROOT / path).read_text() for path in paths if "internals" not in path.with_suffix("").parts}

    assert violations(sources) == []


@pytest.mark.parametrize(
    ("source", "name"),
    [
        ("pool._check = None", "_check"),
        ("getattr(session, '_sock', None)", "_sock"),
        ("vars(app)['_tasks']", "_tasks"),
        ("from celery import _state", "_state"),
        ("from celery._state import get_current_app", "_state"),
        ("import atexit\nclass Own:\n def _clear(self): atexit._clear()", "_clear"),
        ("from queue import Queue\nclass Own(Queue):\n def _put(self, item): ...", "_put"),
        ("connection.run_on_commit", "run_on_commit"),
    ],
)
def test_each_kind_of_use_is_found(source, name):
    assert violations({"example.py": source}) == [f"example.py: {name}"]


def violations(sources):
    modules = {path: list(ast.walk(ast.parse(source))) for path, source in sources.items()}
    own = {name for nodes in modules.values() for name in members_in(nodes)}
    return sorted({f"{path}: {name}" for path, nodes in modules.items() for name in foreign_names(nodes, own)})


def members_in(nodes):
    """The attributes that these classes and methods define."""
    for node in nodes:
        match node:
            case ast.Attribute(ast.Name("self" | "cls"), name, ast.Store()):
                yield name
            case ast.Assign([ast.Name("__slots__")], ast.Tuple(slots)):
                yield from (slot.value for slot in slots)
            case ast.ClassDef(body=body):
                for member in body:
                    match member:
                        case ast.FunctionDef(name) | ast.AsyncFunctionDef(name):
                            yield name
                        case ast.AnnAssign(ast.Name(name)) | ast.Assign([ast.Name(name)]):
                            yield name


def foreign_names(nodes, own):
    imported = {name: path for name, path in imports_in(nodes) if not path.startswith("orbit_sdk")}
    yield from (part for path in imported.values() for part in path.split(".") if is_private(part))
    for node in nodes:
        owner, name = access_in(node)
        if name and is_private(name) and name not in DOCUMENTED and (name not in own or path_of(owner, imported)):
            yield name
        if isinstance(node, ast.ClassDef):
            bases = [path for base in node.bases if (path := path_of(base, imported))]
            for name in filter(is_private, members_in(ast.walk(node)) if bases else ()):
                if any(hasattr(pkgutil.resolve_name(base), name) for base in bases):
                    yield name


def imports_in(nodes):
    for node in nodes:
        is_relative = isinstance(node, ast.ImportFrom) and node.level > 0  # It names one of the SDK's own modules.
        if isinstance(node, ast.Import | ast.ImportFrom) and not is_relative:
            prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            yield from ((alias.asname or alias.name, prefix + alias.name) for alias in node.names)


def access_in(node):
    match node:
        case ast.Attribute(owner, name) | ast.Subscript(ast.Call(ast.Name("vars"), [owner]), ast.Constant(name)):
            return owner, name
        case ast.Call(function, [owner, ast.Constant(str(name)), *_]) if ast.unparse(function) in ACCESSORS:
            return owner, name
    return None, None


def path_of(node, imported):
    """The dotted path of an expression, if it starts with a name from another library."""
    match node:
        case ast.Name(name):
            return imported.get(name)
        case ast.Attribute(owner, name) if path := path_of(owner, imported):
            return f"{path}.{name}"
        case ast.Subscript(generic):
            return path_of(generic, imported)
    return None


def is_private(name):
    return name in UNDOCUMENTED or bool(re.match("_[A-Za-z]", name))
