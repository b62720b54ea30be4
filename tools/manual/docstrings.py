"""A Sphinx extension that adds pages for the SDK's exported names below the Python API reference."""

import enum
import importlib
import inspect
import re
from collections import defaultdict
from typing import Any

from docutils import nodes
from sphinx.application import Sphinx
from sphinx.util.nodes import make_refnode
from sphinx.util.typing import stringify_annotation

OVERVIEW = "reference/python-api"
PACKAGES = ("orbit_sdk", "orbit_sdk.app", "orbit_sdk.worker")
# Each page has the names that these parts of the SDK define.
PAGES = {
    "App classes": ("app", "tasks"),
    "Client classes": ("client", "credentials"),
    "Worker classes": ("worker",),
    "Models and enums": ("models", "states"),
    "Exceptions": ("errors",),
}
# Members that have public names only because other modules of the SDK use them.
INTERNAL_EVERYWHERE = "as_json, code_of_class, register, part"
INTERNAL = {
    "App": "handlers, has_own_client, tasks",
    "AppTask": "handler, load_reconcile, names, payload",
    "Config": "check, checked_priority, policy, resolve_priority",
    "Context": "require_no_wait, steps_ended",
    "Credentials": "lookup_denied, read_again, with_queues",
    "OfferedTask": "masking, origin",
    "OrbitClient": "call",
    "SubmitTask": "members",
}
WITHOUT_MEMBERS = ("AsyncOrbitClient", "TaskLogHandler")
CREATED_BY_THE_SDK = ("AppTask", "Context", "Flow", "OfferedTask", "Signature", "TaskHandle")


def setup(app: Sphinx) -> None:
    app.connect("builder-inited", _write_pages)
    app.connect("source-read", _list_pages)
    app.connect("autodoc-process-docstring", _mark_examples)
    app.connect("autodoc-process-signature", _signature)
    app.connect("doctree-resolved", _link_names)


def _write_pages(app: Sphinx) -> None:
    titles = {part: title for title, parts in PAGES.items() for part in parts}
    entries: dict[str, dict[str, str]] = defaultdict(dict)
    for package in map(importlib.import_module, PACKAGES):
        for name in package.__all__:
            if callable(value := getattr(package, name)):
                title = titles[value.__module__.split(".")[1]]
                entries[title].setdefault(name, _entry(package.__name__, name, value))
    (app.srcdir / OVERVIEW).mkdir(exist_ok=True)
    for title, by_name in entries.items():
        head = f"{title}\n{'=' * len(title)}\n\nThe :doc:`/{OVERVIEW}` explains how these fit together.\n\n"
        (app.srcdir / f"{_page(title)}.rst").write_text(head + "\n".join(by_name[name] for name in sorted(by_name)))


def _page(title: str) -> str:
    return f"{OVERVIEW}/{title.lower().replace(' ', '-')}"


def _entry(package: str, name: str, value: Any) -> str:
    if not inspect.isclass(value):
        return f".. autofunction:: {package}.{name}\n"
    bases = [base.__name__ for base in value.__mro__[1:]]
    hides_constructor = name in CREATED_BY_THE_SDK or "RawModel" in bases or issubclass(value, enum.Enum)
    kind = "exception" if issubclass(value, BaseException) else "class"
    lines = [f".. auto{kind}:: {package}.{name}{'()' if hides_constructor else ''}"]
    if name not in WITHOUT_MEMBERS:
        lines += [":members:", ":undoc-members:", f":exclude-members: {INTERNAL_EVERYWHERE}, {INTERNAL.get(name, '')}"]
        if kind == "class" and not issubclass(value, enum.Enum):
            lines.append(":inherited-members:")
    if kind == "exception" and bases[0] in importlib.import_module(package).__all__:
        lines += ["", f"A subclass of :exc:`~{package}.{bases[0]}`."]
    if package != PACKAGES[0]:
        lines += ["", f"Import it from `{package}`."]
    return "\n   ".join(lines) + "\n"


def _list_pages(app: Sphinx, page: str, source: list[str]) -> None:
    if page == OVERVIEW:
        pages = "".join(f"/{_page(title)}\n" for title in PAGES)
        source[0] = source[0].replace("\n## ", f"\n```{{toctree}}\n:maxdepth: 1\n\n{pages}```\n\n## ", 1)


def _mark_examples(app: Sphinx, kind: str, name: str, value: object, options: object, lines: list[str]) -> None:
    """An indented block in a docstring is code, which reStructuredText would show as a quotation."""
    text = re.sub(r"^(\S.*\n\n)(?= {4})", r"\1.. code-block:: python\n\n", "\n".join(lines), flags=re.MULTILINE)
    lines[:] = text.split("\n")


def _signature(
    app: Sphinx, kind: str, name: str, value: Any, options: object, parameters: str | None, returns: str
) -> tuple[str, str] | None:
    """Adds a function's return type, and shows `...` for defaults such as `<factory>`."""
    if not parameters:
        return None
    annotation = value.__annotations__.get("return") if inspect.isroutine(value) else None
    returns = "" if annotation in (None, "None") else stringify_annotation(annotation)
    return re.sub(r"<[^>]*>", "...", parameters), returns


def _link_names(app: Sphinx, tree: nodes.document, page: str) -> None:
    """Links `Class`, `Class.member` and `function()` in the overview to their entries, unless they are ambiguous."""
    if page != OVERVIEW:
        return
    objects = app.env.domains.python_domain.objects
    for code in list(tree.findall(nodes.literal)):
        name, parenthesis, _ = code.astext().partition("(")
        is_class = name[:1].isupper() and not name.isupper()
        found = [entry for path, entry in objects.items() if f".{path}".endswith(f".{name}") and not entry.aliased]
        if len(found) == 1 and (parenthesis or is_class) and not isinstance(code.parent, nodes.reference):
            link = make_refnode(app.builder, page, found[0].docname, found[0].node_id, code.deepcopy())
            code.parent.replace(code, link)
