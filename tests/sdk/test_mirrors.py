"""The SDK imports nothing of the server, so its copies of the server's words are compared here."""

import ast
import inspect
from pathlib import Path
from typing import Any

import pytest

import orbit_sdk
from orbit_sdk import AsyncOrbitClient, OrbitClient, errors, states
from orbit_sdk.client.base import BaseClient
from orbit_sdk.contract import limits
from tasks_app import errors as server_errors
from tasks_app import limits as server_limits
from tasks_app import states as server_states

SDK = Path(orbit_sdk.__file__).parent


def tree(parent: type) -> dict[str, Any]:
    """The classes below `parent`, by name."""
    children = {child.__name__: child for child in parent.__subclasses__()}
    return children | {name: below for child in children.values() for name, below in tree(child).items()}


def test_the_error_tree_is_the_servers() -> None:
    # Without the subclasses that other modules derive for their own use; which are imported depends on the run.
    server = {name: one for name, one in tree(server_errors.OrbitError).items() if hasattr(server_errors, name)}
    codes = {one.code: getattr(errors, name) for name, one in server.items() if name != "Exhausted"}

    assert errors.ERROR_CLASSES == codes
    assert {name for name in tree(errors.ApiError) if hasattr(errors, name)} == {*server, "Conflict"}
    assert tree(errors.Exhausted).keys() == tree(server_errors.Exhausted).keys()
    conflicts = {"IdempotencyConflict", "RevisionConflict", "FailedPrecondition", "AlreadyExists"}
    assert tree(errors.Conflict).keys() == conflicts  # a group of the SDK alone


def test_limits_have_the_servers_values() -> None:
    mine = {name: value for name, value in vars(limits).items() if name.isupper()}

    assert mine == {name: getattr(server_limits, name) for name in mine}


def test_ends_are_the_servers() -> None:
    assert {str(state) for state in states.ENDS} == {state.value for state in server_states.FINAL_STATES}


def test_the_coroutine_client_has_every_action_and_awaits_all_but_the_lists() -> None:
    names = set(dir(OrbitClient)) - set(dir(BaseClient))  # Both clients inherit the methods that are never coroutines.
    verbs = {name: getattr(OrbitClient, name) for name in names if not name.startswith("_")}

    assert verbs.keys() == {name for name in vars(AsyncOrbitClient) if not name.startswith("_")}
    for name, verb in verbs.items():
        mirror, signature = getattr(AsyncOrbitClient, name), inspect.signature(verb)
        assert (mirror.__name__, inspect.signature(mirror).parameters.keys()) == (name, signature.parameters.keys())
        assert inspect.iscoroutinefunction(mirror) is not ("Iterator" in str(signature.return_annotation))


def imports_of(path: Path) -> set[str]:
    roots: set[str] = set()
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            roots |= {alias.name.partition(".")[0] for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and node.module:
            roots.add(node.module.partition(".")[0])
    return roots


@pytest.mark.parametrize("path", sorted(SDK.rglob("*.py")), ids=lambda path: str(path.relative_to(SDK)))
def test_a_module_imports_only_what_its_part_may(path: Path) -> None:
    roots = imports_of(path)
    part = path.relative_to(SDK).parts[0]

    assert not roots & {"orbit_project", "tasks_app", "workers_app", "lifecycle_app", "MySQLdb", "sqlite3"}
    assert "django" not in roots and "django_tasks" not in roots or part == "contrib"
    assert not roots & {"typer", "rich"} or part == "cli"


def test_the_package_is_marked_as_typed() -> None:
    assert (SDK / "py.typed").exists()
