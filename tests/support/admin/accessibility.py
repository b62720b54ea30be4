"""Checks a page in the browser with axe-core."""

from typing import Any

import pytest

SERIOUS_FAULTS = """async exclude => (await axe.run({exclude}, {resultTypes: ["violations"]})).violations
    .filter(fault => ["serious", "critical"].includes(fault.impact))
    .map(fault => `${fault.id}: ${fault.help} (${fault.nodes.length}): ${fault.nodes[0].html.slice(0, 200)}`)"""
MENU = "#nav-sidebar-apps"  # the same on every page


def faults(page: Any, *excluded: str) -> list[str]:
    """What axe-core calls serious or critical, each with the first element that shows it."""
    page.evaluate(pytest.importorskip("axe_playwright_python.base", reason="needs the extra `browser`").AXE_SCRIPT)
    return page.evaluate(SERIOUS_FAULTS, list(excluded))
