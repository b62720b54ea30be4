"""The "printable" rule of names and keys, against the categories of every Unicode character."""

import itertools
import sys
import unicodedata

import pytest

from tasks_app.contract.declarations import printable_fault


def is_printable(text: str) -> bool:
    return printable_fault(text, length_max=128) is None


def test_letters_marks_numbers_punctuation_symbols_and_the_blank_are_allowed_and_no_other_character():
    for category, run in itertools.groupby(map(chr, range(sys.maxunicode + 1)), unicodedata.category):
        characters = "".join(run)
        if category[0] in "LMNPS" or characters == " ":
            assert printable_fault(f"a{characters}b", length_max=sys.maxunicode) is None, ascii(characters[0])
        else:  # of the long runs that are unassigned or private, both ends
            assert not any(is_printable(f"a{one}b") for one in characters[:64] + characters[-64:]), ascii(characters[0])


@pytest.mark.parametrize(
    "text", ["a", "file.convert", "订单-4711", "e\u0301", "a b", "§5 → ½", "👍", '"quoted"', "\u0301"]
)
def test_ordinary_names_are_printable(text: str):
    assert is_printable(text)


@pytest.mark.parametrize("text", ["", " a", "a ", " ", "\ufeffa"])
def test_a_name_is_not_empty_and_has_nothing_invisible_at_its_ends(text: str):
    assert not is_printable(text)


def test_length_counts_characters_not_bytes():
    assert printable_fault("é" * 128, length_max=128) is None
    assert printable_fault("é" * 129, length_max=128) == "must be at most 128 characters long"
