"""Imports the App, Worker or task that is named on the command line."""

import importlib
import importlib.util
import os
import sys
from functools import reduce
from pathlib import Path
from typing import Any

from typer import BadParameter

lazy from orbit_sdk.app import App, AppTask
lazy from orbit_sdk.worker.worker import Worker

_SETTINGS = "DJANGO_SETTINGS_MODULE"


def load_worker_target(spec: str) -> App | Worker:
    module_name, _, attribute = spec.partition(":")
    module = _import(module_name)
    names = [attribute] if attribute else ["app", "worker"]
    for name in names:
        target = _attribute(module, name)
        if isinstance(target, App | Worker):
            return target
    raise BadParameter(f"{spec}: no App or Worker found (looked for {' and '.join(names)})")


def load_task(spec: str) -> AppTask[Any, Any]:
    module_name, _, attribute = spec.partition(":") if ":" in spec else spec.rpartition(".")
    if not module_name or not attribute:
        raise BadParameter(f"{spec}: expected module.task")
    module = _import(module_name)
    target = _attribute(module, attribute)
    if target is None:
        tasks = sorted(name for name, value in vars(module).items() if isinstance(value, AppTask))
        task_list = f"; its tasks: {', '.join(tasks)}" if tasks else ""
        raise BadParameter(f"there is no {attribute!r} in {module_name}{task_list}")
    if hasattr(target, "enqueue"):
        raise BadParameter(f"{spec} is a Django task, not an App task: call its enqueue() in `manage.py shell`")
    if not isinstance(target, AppTask):
        raise BadParameter(f"{spec} is not a task: decorate the function with @app.task(…)")
    return target


def _import(name: str) -> Any:
    if not name or name.startswith(".") or "/" in name or "\\" in name:
        raise BadParameter(f"{name!r} is not a module name: write shop.tasks for the file shop/tasks.py")
    here = str(Path.cwd())
    if here not in sys.path:
        sys.path.insert(0, here)
    if _SETTINGS in os.environ and importlib.util.find_spec("django") is not None:
        # An `.env` file with Windows line endings leaves a carriage return in the value.
        os.environ[_SETTINGS] = os.environ[_SETTINGS].strip()
        # A module that uses models cannot be imported before Django is set up.
        importlib.import_module("django").setup()
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError as error:
        if name.endswith(".py") and error.name in (name, name.removesuffix(".py")):
            raise BadParameter(f"{name!r} is not a module name: leave out .py") from None
        # Only the named module or one of its packages counts. A failed import inside it keeps its traceback.
        if error.name and (name == error.name or name.startswith(error.name + ".")):
            raise BadParameter(f"there is no module {error.name!r} in {here} or on the path") from None
        raise
    except Exception as error:
        # Django's exceptions are recognized by name, because Django may not be installed.
        if type(error).__name__ in ("ImproperlyConfigured", "AppRegistryNotReady") and _SETTINGS not in os.environ:
            raise BadParameter(f"{name} is part of a Django project: set {_SETTINGS}") from None
        raise


def _attribute(module: Any, path: str) -> Any:
    return reduce(lambda owner, name: getattr(owner, name, None), path.split("."), module)
