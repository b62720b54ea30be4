"""Prints the public interface of the checkout in the working directory, one line per name.

A line is `KIND NAME: FACT FACT ...`. Later code must keep every line and every fact. A fact that starts with `!` names
something that the caller must supply, so the rule is reversed: later code may drop it but may not add one.
The fact `name:=value` is a default.

This is a script without imports from `tests`, because it also runs on the code of earlier releases.
"""

import dataclasses
import enum
import importlib
import importlib.util
import inspect
import json
import os
import re
import sys
import tomllib
from collections.abc import Iterable, Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

Entry = tuple[str, Iterable[str]]

# Names that the documentation uses and no module exports. A release is recorded with those that it has.
DOCUMENTED = {
    "orbit_sdk.contrib.celery": ["Unsupported"],
    "orbit_sdk.contrib.django": ["OrbitBackend", "Task", "TaskContext", "TaskResult", "task"],
    "orbit_sdk.contrib.django.admin": ["OutboxEntryAdmin"],
    "orbit_sdk.contrib.django.backend": ["OrbitBackend", "OrbitTaskCanceled", "OrbitTaskExpired", "OrbitTaskFailed"],
    "orbit_sdk.contrib.django.models": ["OutboxEntry"],
    "orbit_sdk.contrib.django.outbox": ["OutboxConflict", "retry", "submit"],
    "orbit_sdk.contrib.django.relay": ["Relay"],
    "orbit_sdk.contrib.django.tasks": ["OrbitTask", "OrbitTaskCanceled", "OrbitTaskExpired", "OrbitTaskFailed"],
    "orbit_sdk.contrib.django.urls": ["urlpatterns"],
    "orbit_sdk.contrib.sentry": ["report_to_sentry"],
    "orbit_sdk.errors": ["ApiError"],
    "orbit_sdk.testing": ["orbit_in_memory"],
}
PROTOCOL_METHODS = ("__call__", "__enter__", "__aenter__", "__iter__", "__aiter__", "__len__", "__getitem__", "__or__")
SERVER_PACKAGES = ("orbit_project", "tasks_app", "workers_app", "lifecycle_app")
# Commands of Django and its apps that the deployment guide of a release tells operators to run.
DJANGO_COMMANDS = ("collectstatic", "migrate")


def main() -> None:
    sys.path[:0] = [os.getcwd(), os.path.abspath("sdk")]
    os.environ.update(DJANGO_SETTINGS_MODULE="orbit_project.settings", ORBIT_DEBUG="1")
    import django
    from django.conf import settings

    settings.INSTALLED_APPS = [*settings.INSTALLED_APPS, "orbit_sdk.contrib.django"]
    django.setup()
    found: dict[str, set[str]] = {}
    for source in (python_names, cli, commands, packaging, variables, urls, http_api, messages, metrics, constants):
        for name, facts in source():
            found.setdefault(name, set()).update(facts)
    for name, facts in sorted(found.items()):
        print(" ".join([f"{name}:", *sorted(facts)]))


def python_names() -> Iterator[Entry]:
    for module_name, names in [*exports(), *DOCUMENTED.items()]:
        if importlib.util.find_spec(module_name) is None:
            continue
        module = importlib.import_module(module_name)
        present = [name for name in names if hasattr(module, name)]
        yield f"import {module_name}", present
        for name in present:
            value = getattr(module, name)
            if inspect.isclass(value):
                yield from class_members(name, value)
            elif callable(value):
                yield f"call {name}", parameters(value)


def exports() -> Iterator[Entry]:
    """Every name in the `__all__` of any of the SDK's modules is public."""
    for path in sorted(Path("sdk/orbit_sdk").rglob("*.py")):
        if re.search(r"^__all__\b", path.read_text(), re.MULTILINE):
            name = ".".join(path.with_suffix("").parts[1:]).removesuffix(".__init__")
            yield name, importlib.import_module(name).__all__


def class_members(name: str, cls: type) -> Iterator[Entry]:
    own_classes = [base for base in cls.__mro__ if base.__module__.startswith("orbit_sdk")]
    if issubclass(cls, BaseException):
        yield f"bases {name}", [base.__name__ for base in cls.__mro__[1:-2] if not base.__name__.startswith("_")]
    if issubclass(cls, enum.Enum):
        yield f"members {name}", [f"{member.name}={member.value}" for member in cls]
    elif hasattr(cls, "_meta"):
        yield f"members {name}", [field.name for field in cls._meta.get_fields()]
        return
    elif any("__init__" in vars(base) for base in own_classes):
        yield f"call {name}", parameters(cls)
    for base in own_classes:
        yield f"members {name}", [member for member in inspect.get_annotations(base) if not member.startswith("_")]
    own_members = {member for base in own_classes for member in vars(base)}
    for member in dir(cls):
        if member.startswith("_") and member not in PROTOCOL_METHODS:
            continue
        if member in own_members and not issubclass(cls, enum.Enum):
            yield f"members {name}", [member]
            if inspect.isfunction(getattr(cls, member)) or inspect.ismethod(getattr(cls, member)):
                yield f"call {name}.{member}", parameters(getattr(cls, member))
    # Attributes that exist only on instances.
    for base in own_classes:
        initializer = vars(base).get("__init__")
        if initializer and not dataclasses.is_dataclass(base):
            yield f"members {name}", re.findall(r"self\.([a-z]\w*)(?:: [^=\n]+)? = ", inspect.getsource(initializer))


def parameters(function: Any) -> Iterator[str]:
    """`name` can be passed by keyword, `2:name` is the third positional argument, and `!name` is required."""
    given = [each for each in inspect.signature(function).parameters.values() if each.name != "self"]
    for position, parameter in enumerate(given):
        if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            yield "*" if parameter.kind is parameter.VAR_POSITIONAL else "**"
            continue
        if parameter.name.startswith("_"):
            continue
        if parameter.kind is not parameter.POSITIONAL_ONLY:
            yield parameter.name
        if parameter.kind is not parameter.KEYWORD_ONLY:
            yield f"{position}:{parameter.name}"
        if parameter.default is parameter.empty:
            yield f"!{parameter.name}"
        else:
            yield from default(parameter.name, parameter.default)


def default(name: str, value: Any) -> Iterator[str]:
    """Leaves out functions and sentinels, which have no value to compare."""
    if isinstance(value, enum.Enum):
        value = value.value
    if isinstance(value, float) and value.is_integer():
        value = int(value)
    if isinstance(value, Path | timedelta):
        value = str(value).replace(os.getcwd(), ".")
    if dataclasses.is_dataclass(type(value)):
        for field in dataclasses.fields(value):
            yield from default(f"{name}.{field.name}", getattr(value, field.name))
    elif value is None or isinstance(value, str | int | float | tuple | list | dict):
        text = json.dumps(value, separators=(",", ":"), sort_keys=True, default=str)
        yield f"{name}:={text}".replace(" ", r"\u0020")


def constants() -> Iterator[Entry]:
    """Many options are None in a signature, and get their value from a constant with DEFAULT in its name."""
    for name, module in list(sys.modules.items()):
        package = name.partition(".")[0]
        if package in ("orbit_sdk", *SERVER_PACKAGES):
            for constant, value in vars(module).items():
                if "DEFAULT" in constant.split("_") and isinstance(value, int | float):
                    yield f"constant {package} {constant}", default("value", value)


def cli() -> Iterator[Entry]:
    import typer

    from orbit_sdk.cli import root

    def walk(path: str, command: Any) -> Iterator[Entry]:
        arguments = [parameter for parameter in command.params if parameter.param_type_name == "argument"]
        options = [parameter for parameter in command.params if parameter.param_type_name == "option"]
        yield path, [f"{'!' * argument.required}argument{number}" for number, argument in enumerate(arguments)]
        yield path, [f"argument{number}" for number in range(len(arguments))]
        for option in options:
            yield path, [] if option.required else default(option.opts[0], option.default)
            yield path, [*option.opts, *option.secondary_opts, *([f"!{option.opts[0]}"] if option.required else [])]
        for name, subcommand in getattr(command, "commands", {}).items():
            yield from walk(f"{path} {name}", subcommand)

    (application,) = (value for value in vars(root).values() if isinstance(value, typer.Typer))
    yield from walk("cli orbit", typer.main.get_command(application))


def commands() -> Iterator[Entry]:
    from django.core.management import BaseCommand, get_commands, load_command_class

    common = set(BaseCommand().create_parser("manage.py", "any")._option_string_actions)

    def walk(path: str, parser: Any) -> Iterator[Entry]:
        yield path, set(parser._option_string_actions) - common
        for action in parser._actions:
            name = action.option_strings[0] if action.option_strings else action.dest
            if isinstance(action.choices, dict):
                for subcommand, subparser in action.choices.items():
                    yield from walk(f"{path} {subcommand}", subparser)
            elif name not in common:
                yield path, [name, *(f"{name}={choice}" for choice in action.choices or ())]
                yield path, [f"!{name}"] if action.required else default(name, action.default)

    for name, app in get_commands().items():
        if name.startswith("orbit"):
            yield from walk(f"command {name}", load_command_class(app, name).create_parser("manage.py", name))
        elif name in DJANGO_COMMANDS:
            yield f"command {name}", []


def packaging() -> Iterator[Entry]:
    for path in ("pyproject.toml", "sdk/pyproject.toml"):
        project = tomllib.loads(Path(path).read_text()).get("project", {})
        for kind, table in (("extras", "optional-dependencies"), ("scripts", "scripts")):
            if table in project:
                yield f"{kind} {path}", project[table]


def variables() -> Iterator[Entry]:
    module = next(Path("orbit_project").rglob("configuration.py"))  # its package differs between releases
    declared = importlib.import_module(".".join(module.with_suffix("").parts)).VARIABLES

    for variable in declared.values() if isinstance(declared, dict) else declared:
        yield f"setting {variable.name}", default("value", variable.default)
    yield "environment sdk", matches(r'"(ORBIT_[A-Z_]+)"', ["sdk/orbit_sdk"])


def urls() -> Iterator[Entry]:
    """Routes other than the admin site's pages, which are for people and not for programs."""
    from django.urls import get_resolver

    def walk(prefix: str, patterns: Iterable[Any]) -> Iterator[Entry]:
        for pattern in patterns:
            route = prefix + re.sub(r"<[^>]+>", "{}", str(pattern.pattern))
            if not hasattr(pattern, "url_patterns"):
                yield f"url {route}", []
            elif pattern.app_name != "admin":
                yield from walk(route, pattern.url_patterns)

    yield from walk("/", get_resolver().url_patterns)


def http_api() -> Iterator[Entry]:
    document = json.loads(Path("docs/api/openapi.json").read_text())
    # Released SDKs also need the routes that are no longer published.
    if full_document := getattr(importlib.import_module("tasks_app.api.views.docs_views"), "full_document", None):
        document = full_document()
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            route = f"route {method.upper()} {re.sub(r'{[^}]+}', '{}', path)}"
            yield route, []
            for parameter in (resolved(document, each) for each in operation.get("parameters", [])):
                if "default" in parameter.get("schema", {}):
                    yield route, default(parameter["name"], parameter["schema"]["default"])
                if parameter["in"] != "path":
                    yield route, [parameter["name"], *([f"!{parameter['name']}"] if parameter.get("required") else [])]
            for content in operation.get("requestBody", {}).get("content", {}).values():
                yield f"{route} request", fields(document, content["schema"], is_input=True)
            for status, response in operation["responses"].items():
                for content in resolved(document, response).get("content", {}).values():
                    if status.startswith("2"):
                        yield f"{route} {status}", fields(document, content.get("schema", {}), is_input=False)


def messages() -> Iterator[Entry]:
    for protocol in ("worker", "node"):
        document = json.loads(Path(f"docs/api/{protocol}-asyncapi.json").read_text())
        for channel in document["channels"].values():
            yield f"channel {protocol}", [str(channel.get("address"))]
        for operation in document["operations"].values():
            for reference in operation["messages"]:
                message = resolved(document, reference)
                payload = message["payload"].get("schema", message["payload"])
                facts = list(fields(document, payload, is_input=operation["action"] == "receive"))
                types = [fact.removeprefix("type=") for fact in facts if fact.startswith("type=")]
                yield f"message {protocol} {operation['action']} {'/'.join(types) or message['name']}", facts


def resolved(document: dict[str, Any], node: dict[str, Any]) -> dict[str, Any]:
    while "$ref" in node:
        keys = node["$ref"].split("/")[1:]
        node = document
        for key in keys:
            node = node[key]
    return node


def fields(document: dict[str, Any], schema: Any, *, is_input: bool, path: str = "") -> Iterator[str]:
    """The dotted path of each field of a JSON schema, and each value of its enumerations."""
    if not isinstance(schema, dict):
        return
    if "$ref" in schema and "properties" in schema:  # It adds members to the schema that it refers to.
        yield from fields(document, {"properties": schema["properties"]}, is_input=is_input, path=path)
    schema = resolved(document, schema)
    if "default" in schema:
        yield from default(path, schema["default"])
    for value in [schema["const"]] if "const" in schema else schema.get("enum", []):
        yield f"{path}={value}".replace(" ", "_")
    for name, member in schema.get("properties", {}).items():
        member_path = f"{path}.{name}".lstrip(".")
        yield member_path
        if is_input and name in schema.get("required", []):
            yield f"!{member_path}"
        yield from fields(document, member, is_input=is_input, path=member_path)
    for part in [schema.get("items"), *schema.get("allOf", [])]:
        yield from fields(document, part, is_input=is_input, path=path)
    alternatives = [*schema.get("oneOf", []), *schema.get("anyOf", [])]
    facts = [set(fields(document, part, is_input=is_input, path=path)) for part in alternatives]
    for fact in set().union(*facts):
        if not fact.startswith("!") or all(fact in alternative for alternative in facts):
            yield fact


def metrics() -> Iterator[Entry]:
    from prometheus_client import REGISTRY

    for package in SERVER_PACKAGES:
        for path in Path(package).rglob("*.py"):
            if "prometheus_client" in path.read_text():
                importlib.import_module(".".join(path.with_suffix("").parts))
    for collector in REGISTRY._collector_to_names:
        if getattr(collector, "_name", "").startswith("orbit_"):
            yield f"metric {collector._name}", [collector._type, *collector._labelnames]
    # Gauges that are built for each scrape are in no registry.
    in_source = matches(r'"(orbit_[a-z_]+)"', SERVER_PACKAGES)
    documented = set(re.findall(r"orbit_[a-z_]+", next(Path("docs").rglob("metrics.md")).read_text()))
    yield "metrics documented", documented & in_source


def matches(pattern: str, folders: Iterable[str]) -> set[str]:
    sources = (path.read_text() for folder in folders for path in Path(folder).rglob("*.py"))
    return {match for source in sources for match in re.findall(pattern, source)}


if __name__ == "__main__":
    main()
