"""`make docs`: writes the list of modules in docs/internals/architecture.md and that of settings in
docs/reference/settings.md."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

from orbit_project.config.configuration import FOREIGN_NAMES, FOREIGN_PREFIXES, RELATIONS, VARIABLES, Variable
from tools.steps import ROOT

# From core to edge, as they import each other.
PACKAGES = ("tasks_app", "workers_app", "lifecycle_app", "orbit_project", "sdk/orbit_sdk", "tools")
LEFT_OUT = {"migrations", "__pycache__"}
WITHOUT_SENTENCE = {"__init__", "apps"}


def pages() -> dict[Path, str]:
    """What the pages must say, as the code is now."""
    architecture, settings = ROOT / "docs" / "internals/architecture.md", ROOT / "docs" / "reference/settings.md"
    modules = "".join(f"\n### {name}\n\n" + "".join(_lines(ROOT / name, depth=0)) for name in PACKAGES)
    return {architecture: _with(architecture, "modules", modules), settings: _with(settings, "settings", _settings())}


def _with(page: Path, name: str, written: str) -> str:
    """The text of the page, with `written` between the two marks of that name."""
    begin, end = f"<!-- {name}: written by `make docs` -->\n", f"<!-- end of {name} -->\n"
    head, rest = page.read_text().split(begin)
    _, tail = rest.split(end)
    return head + begin + written + end + tail


def _lines(folder: Path, *, depth: int) -> Iterator[str]:
    """Modules first, then the folders below, each with its modules."""
    for module in sorted(folder.glob("*.py")):
        if module.stem not in WITHOUT_SENTENCE:
            yield f"{'  ' * depth}- `{module.name}`: {first_sentence(module)}\n"
    for below in sorted(path for path in folder.iterdir() if path.is_dir() and path.name not in LEFT_OUT):
        modules = "".join(_lines(below, depth=depth + 1))
        if modules:
            about = first_sentence(below / "__init__.py") if (below / "__init__.py").exists() else ""
            yield f"{'  ' * depth}- **`{below.name}/`**{': ' + about if about else ''}\n{modules}"


def first_sentence(module: Path) -> str:
    """The docstring of a module up to its first full stop; empty if it has none."""
    docstring = ast.get_docstring(ast.parse(module.read_text())) or ""
    paragraph = docstring.split("\n\n")[0].replace("\n", " ")
    return re.split(r"(?<=[^.]\.)\s+(?=[A-Z`])", paragraph)[0].removesuffix(".").removesuffix(":")


def _settings() -> str:
    rows = "".join(_row(variable) for variable in VARIABLES)
    relations = "".join(f"- `{relation.name}`: {relation.expected}.\n" for relation in RELATIONS)
    others = ", ".join(f"`{name}`" for name in [*sorted(FOREIGN_NAMES), *(f"{prefix}…" for prefix in FOREIGN_PREFIXES)])
    return (
        f"\n| variable | default | unit | values | meaning |\n|---|---|---|---|---|\n{rows}\n"
        f"## Relations that must hold\n\n{relations}\n## Variables of others\n\n"
        f"Known and ignored here, because clients, tests, examples and benchmarks read them: {others}.\n"
    )


def _row(variable: Variable) -> str:
    default = variable.default_text if variable.default is None else f"`{variable.default}`"
    secret = "; a secret, never shown" if variable.secret else ""
    cells = (f"`{variable.name}`", default, variable.unit, variable.kind.expected, variable.meaning + secret)
    return f"| {' | '.join(cells)} |\n"


if __name__ == "__main__":
    for page, text in pages().items():
        page.write_text(text)
