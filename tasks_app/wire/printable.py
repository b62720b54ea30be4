"""Checks names and keys: which characters they may contain.

Letters, marks, numbers, punctuation, symbols and inner spaces; no control, format (joiners included), private or
unassigned characters; no space at either end. The only space is U+0020: two names that differ in the width of a space
would look the same to the person who has to choose between them.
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
