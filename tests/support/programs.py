"""Reads the programs that tests write into projects or run in processes of their own."""

from pathlib import Path


def program_source(test_file: str, name: str) -> str:
    """Returns the source of `sources/NAME.py` beside the test's file, beginning with a line break.

    The line break lets a test append the source to any other text.
    """
    return "\n" + (Path(test_file).parent / "sources" / f"{name}.py").read_text(encoding="utf-8")
