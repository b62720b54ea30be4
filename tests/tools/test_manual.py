"""The manual's link check, its navigation and the sources of its site."""

import pytest

from tools.manual.check import problems
from tools.manual.navigation import navigation
from tools.manual.sources import Sources

FILES = {
    "README.md": "# Orbit\n\n[Manual](docs)\n",
    "docs/README.md": "[A](a.md)\n\n## One\n\n[Part](a.md#a) [B](b.md)\n\n## Two\n\n[More](more) [A](a.md) [B](b.md)\n",
    "docs/a.md": "# A\n\n## The `--burst` flag\n\n## A\n\n```sh\n# comment\n```\n",
    "docs/b.md": "# B\n\n[Orbit](../README.md#orbit) [Examples](../examples)\n",
    "docs/more/README.md": "# More\n\n[B](../b.md) [C](c.md)\n",
    "docs/more/c.md": "# C\n",
    "examples/steps.py": "",
    "examples/credentials.json": "",
    "examples/node_modules/ws.ts": "",
}


@pytest.fixture
def root(tmp_path):
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    return tmp_path


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("[x](gone.md)", "gone.md: no such file in the repository"),
        ('![x](gone.png "Title")', "gone.png: no such file in the repository"),
        ("[x]: gone.md", "gone.md: no such file in the repository"),
        ("[x](../..)", "../..: no such file in the repository"),
        ("[`x`](#gone)", "#gone: no such heading"),
        ("[x](a.md#comment)", "a.md#comment: no such heading"),
        ("[x](a.md#a-2)", "a.md#a-2: no such heading"),
    ],
)
def test_a_broken_link_is_reported_with_its_line(root, text, problem):
    (root / "docs/b.md").write_text(f"# B\n\n{text}\n")

    assert problems(root) == [f"docs/b.md:3: {problem}"]


def test_valid_links_and_code_are_accepted(root):
    text = "[x](a.md#the---burst-flag) [x](a.md#a-1) [x](https://example.com) `f[0](x)`\n\n```\nf[0](x)\n\n```\n"
    (root / "docs/b.md").write_text(text)

    assert problems(root) == []


@pytest.mark.parametrize("folder", ["docs", "docs/more"])
def test_a_page_that_its_index_does_not_list_is_reported(root, folder):
    (root / folder / "new.md").write_text("# New\n")

    assert problems(root) == [f"{folder}/new.md: not listed in {folder}/README.md"]


def test_the_navigation_has_each_page_once_in_the_first_section_that_lists_it(root):
    entries = [(entry.section, entry.target.name) for entry in navigation(root / "docs")]

    assert entries == [("One", "b.md"), ("Two", "README.md"), ("Two", "a.md"), ("", "c.md")]


def test_the_site_has_linked_files_but_not_what_running_an_example_leaves_behind(root):
    Sources(root, root / "out").write()

    assert "(repository/index.md#orbit) [Examples](repository/examples/index.md)" in (root / "out/b.md").read_text()
    assert {path.name for path in (root / "out/repository/examples").iterdir()} == {
        "index.md",
        "steps.py",
        "steps.py.md",
    }
