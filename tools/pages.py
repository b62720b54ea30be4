"""`make docs`: generates the table of settings in docs/reference/settings.md."""

from pathlib import Path

from orbit_project.config.configuration import FOREIGN_NAMES, FOREIGN_PREFIXES, RELATIONS, VARIABLES, Variable
from tools.steps import ROOT


def pages() -> dict[Path, str]:
    """Returns the up-to-date text of each page that has a generated section."""
    settings = ROOT / "docs" / "reference" / "settings.md"
    return {settings: _with(settings, "settings", _settings())}


def _with(page: Path, name: str, written: str) -> str:
    """Returns the text of the page, with `written` between the two markers called `name`."""
    begin, end = f"<!-- {name}: written by `make docs` -->\n", f"<!-- end of {name} -->\n"
    head, rest = page.read_text().split(begin)
    _, tail = rest.split(end)
    return head + begin + written + end + tail


def _settings() -> str:
    rows = "".join(_row(variable) for variable in VARIABLES)
    relations = "".join(f"- `{relation.name}` must be {relation.expected}.\n" for relation in RELATIONS)
    others = ", ".join(f"`{name}`" for name in [*sorted(FOREIGN_NAMES), *(f"{prefix}…" for prefix in FOREIGN_PREFIXES)])
    return (
        f"\n| Variable | Default | Unit | Values | Meaning |\n|---|---|---|---|---|\n{rows}\n"
        f"## Constraints between settings\n\n{relations}\n## Ignored variables\n\n"
        f"The server ignores these variables, which belong to clients, tests, examples and benchmarks: {others}.\n"
    )


def _row(variable: Variable) -> str:
    default = variable.default_text if variable.default is None else f"`{variable.default}`"
    secret = " (secret: never displayed)" if variable.secret else ""
    cells = (f"`{variable.name}`", default, variable.unit, variable.kind.expected, variable.meaning + secret)
    return f"| {' | '.join(cells)} |\n"


if __name__ == "__main__":
    for page, text in pages().items():
        page.write_text(text)
