"""Checks names and keys: which characters they may contain.

A name may have letters, marks, numbers, punctuation, symbols and inner spaces. It must not have control, format
(including joiners), private or unassigned characters, or a space at either end. The only allowed space is U+0020,
because two names that differ in the width of a space would look the same.
"""


def printable_fault(text: str, *, length_max: int) -> str | None:
    """Why `text` is not a printable name of 1 to `length_max` characters, as a sentence; None if it is one."""
    if not text:
        return "must not be empty"
    if len(text) > length_max:
        return f"must be at most {length_max} characters long"
    # `str.isprintable` is this very rule: it refuses the categories "other" and "separator", U+0020 excepted.
    if not text.isprintable():
        return "must not contain control, format, private or unassigned characters, or whitespace other than U+0020"
    if text.startswith(" ") or text.endswith(" "):
        return "must not begin or end with a space"
    return None
