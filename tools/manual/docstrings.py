"""A Sphinx extension that adds pages for the SDK's exported names below its reference pages."""

import enum
import importlib
import inspect
import re
from collections import defaultdict
from collections.abc import Iterator
from typing import Any

from docutils import nodes
from sphinx.application import Sphinx
from sphinx.util.nodes import make_refnode
from sphinx.util.typing import stringify_annotation

DJANGO = "orbit_sdk.contrib.django"
PACKAGES = ("orbit_sdk", "orbit_sdk.app", "orbit_sdk.worker", "orbit_sdk.testing", f"{DJANGO}.outbox")
# These modules have no `__all__`, or one that also has the names in stored pickles.
OTHER_EXPORTS = {
    DJANGO: ("task", "Task", "TaskResult", "TaskContext", "OrbitBackend"),
    f"{DJANGO}.tasks": ("OrbitTaskCanceled", "OrbitTaskExpired", "OrbitTaskFailed"),
}
# The pages below each overview. Each has the names that these parts of the SDK define.
PAGES: dict[str, dict[str, tuple[str, ...]]] = {
    "reference/django": {"Django classes": ("contrib",)},
    "reference/testing": {"Testing classes": ("testing",)},
    "reference/python-api": {
        "App classes": ("app", "tasks"),
        "Client classes": ("client", "credentials"),
        "Worker classes": ("worker",),
        "Models and enums": ("models", "states"),
        "Exceptions": ("errors",),
    },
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
ONLY_MEMBERS = {"OrbitBackend": "client, enqueue, enqueue_many, aenqueue_many, get_result, uses_outbox"}
WITHOUT_MEMBERS = ("AsyncOrbitClient", "TaskLogHandler")
CREATED_BY_THE_SDK = (
    *("AppTask", "Context", "Flow", "HandlerRun", "OfferedTask", "OrbitBackend", "Signature"),
    *("Task", "TaskContext", "TaskHandle", "TaskResult"),
)


def setup(app: Sphinx) -> None:
    app.connect("builder-inited", _write_pages)
    app.connect("source-read", _list_pages)
    app.connect("autodoc-process-docstring", _mark_examples)
    app.connect("autodoc-process-signature", _signature)
    app.connect("doctree-resolved", _link_names)


def _write_pages(app: Sphinx) -> None:
    places = {part: (overview, title) for overview, pages in PAGES.items() for title in pages for part in pages[title]}
    entries: dict[tuple[str, str], dict[str, str]] = defaultdict(dict)
    for package, name in _exports():
        if callable(value := getattr(importlib.import_module(package), name)):
            if package == DJANGO:
                value.__name__ = name  # Otherwise autodoc says only "alias of OrbitTask".
            entries[places[value.__module__.split(".")[1]]].setdefault(name, _entry(package, name, value))
    for (overview, title), by_name in entries.items():
        head = f"{title}\n{'=' * len(title)}\n\nThe :doc:`/{overview}` explains how these fit together.\n\n"
        path = app.srcdir / f"{_page(overview, title)}.rst"
        path.parent.mkdir(exist_ok=True)
        path.write_text(head + "\n".join(by_name[name] for name in sorted(by_name)))


def _exports() -> Iterator[tuple[str, str]]:
    listed = {package: importlib.import_module(package).__all__ for package in PACKAGES}
    return ((package, name) for package, names in (listed | OTHER_EXPORTS).items() for name in names)


def _page(overview: str, title: str) -> str:
    return f"{overview}/{title.lower().replace(' ', '-')}"


def _entry(package: str, name: str, value: Any) -> str:
    origin = [] if package == PACKAGES[0] else ["", f"Import it from `{package}`."]
    if not inspect.isclass(value):
        return "\n   ".join([f".. autofunction:: {package}.{name}", *origin]) + "\n"
    bases = [base.__name__ for base in value.__mro__[1:]]
    hides_constructor = name in CREATED_BY_THE_SDK or "RawModel" in bases or issubclass(value, enum.Enum)
    kind = "exception" if issubclass(value, BaseException) else "class"
    lines = [f".. auto{kind}:: {package}.{name}{'()' if hides_constructor else ''}"]
    if name not in WITHOUT_MEMBERS:
        client_members = dir(importlib.import_module(PACKAGES[0]).OrbitClient) if "OrbitClient" in bases else []
        hidden = ", ".join([INTERNAL_EVERYWHERE, INTERNAL.get(name, ""), *client_members])
        lines += [f":members: {ONLY_MEMBERS.get(name, '')}", ":undoc-members:", f":exclude-members: {hidden}"]
        if kind == "class" and name not in ONLY_MEMBERS and not issubclass(value, enum.Enum):
            lines.append(":inherited-members:")
    if kind == "exception" and bases[0] in importlib.import_module(package).__all__:
        lines += ["", f"A subclass of :exc:`~{package}.{bases[0]}`."]
    return "\n   ".join(lines + origin) + "\n"


def _list_pages(app: Sphinx, page: str, source: list[str]) -> None:
    if page in PAGES:
        pages = "".join(f"/{_page(page, title)}\n" for title in PAGES[page])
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
    """Links `Class`, `Class.member` and `function()` in an overview to their entries, unless they are ambiguous."""
    if page not in PAGES:
        return
    objects = app.env.domains.python_domain.objects
    for code in list(tree.findall(nodes.literal)):
        name, parenthesis, _ = code.astext().partition("(")
        is_class = name[:1].isupper() and not name.isupper()
        found = [entry for path, entry in objects.items() if f".{path}".endswith(f".{name}") and not entry.aliased]
        found = [entry for entry in found if entry.docname.startswith(f"{page}/")]
        if len(found) == 1 and (parenthesis or is_class) and not isinstance(code.parent, nodes.reference):
            link = make_refnode(app.builder, page, found[0].docname, found[0].node_id, code.deepcopy())
            code.parent.replace(code, link)
