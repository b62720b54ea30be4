"""The guides show the same code that the other tests run."""

import pytest

from tests.support.server import ROOT
from tools.recipes import with_current_code

pytestmark = pytest.mark.smoke


def test_the_guides_show_the_current_examples():
    guides = sorted((ROOT / "docs/guides").glob("*.md"))

    outdated = [guide.name for guide in guides if guide.read_text() != with_current_code(guide)]

    assert outdated == [], "Edit the files in examples/recipes, and run `make format`."


def test_only_the_block_below_a_link_to_an_example_is_replaced(tmp_path):
    text = "[`a.py`](../examples/a.py):\n\n```python\nold()\n```\n\nText\n\n```python\nother()\n```\n"
    for name, content in {"examples/a.py": "new()\n", "docs/page.md": text}.items():
        (tmp_path / name).parent.mkdir()
        (tmp_path / name).write_text(content)

    assert with_current_code(tmp_path / "docs/page.md") == text.replace("old()", "new()")
