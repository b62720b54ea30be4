"""Extracts the manual's code blocks, and provides a `manage.py` to run them."""

import re

from tests.support.server import ROOT

MANAGE = """
import os, sys
from django.core.management import execute_from_command_line
sys.path.insert(0, os.getcwd())  # Shell runs scripts with runpy, which does not add their directory.
execute_from_command_line()
"""
DOCS = ROOT / "docs"


def blocks(page: str, language: str) -> list[str]:
    return re.findall(rf"```{language}\n(.*?)```", (DOCS / page).read_text(), re.DOTALL)
