"""Sphinx's settings."""

import sys
from runpy import run_path

import django
from django.conf import settings

from tools.steps import ROOT

sys.path.insert(0, str(ROOT / "sdk"))
settings.configure(INSTALLED_APPS=["orbit_sdk.contrib.django"])  # The outbox's functions import its models.
django.setup()

project = "Orbit"
release = run_path(str(ROOT / "sdk/orbit_sdk/contract/version.py"))["VERSION"]
extensions = ["myst_parser", "sphinx.ext.autodoc", "tools.manual.docstrings"]

# Pages look as they do on GitHub.
myst_heading_anchors = 6
smartquotes = False
highlight_language = "text"
suppress_warnings = ["misc.highlighting_failure"]  # Examples leave out parts with "…".

default_role = "literal"  # Docstrings put code in single backticks.
add_module_names = False
autodoc_member_order = "bysource"
autodoc_inherit_docstrings = False
autodoc_typehints = "none"  # The overloads and annotated types are written for type checkers.
python_use_unqualified_type_names = True
toc_object_entries_show_parents = "hide"

html_theme = "furo"
html_title = f"Orbit {release}"
html_static_path = ["static"]
html_css_files = ["manual.css"]
html_search_scorer = str(ROOT / "tools/manual/search_scorer.js")
html_copy_source = False
html_show_copyright = False
html_use_index = False
