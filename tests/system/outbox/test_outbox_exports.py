"""The file of `orbit_recover --export` is read whatever an editor or a shell has done to its end."""

import io

import pytest

from orbit_sdk.contract.outbox.exports import ExportedEntry, read_export, write_export

ENTRIES = [ExportedEntry(key, '{"handler": "h"}', "", "2027-01-01T00:00:00+00:00") for key in ("a", "b")]


def exported() -> str:
    file = io.StringIO()
    write_export(file, ENTRIES)
    return file.getvalue()


def read(text: str) -> list[ExportedEntry]:
    return list(read_export(io.StringIO(text)))


@pytest.mark.parametrize("end", ["", "\n", "\n\n", "\r\n", " \n \n"])
def test_white_space_at_the_end_changes_nothing(end: str) -> None:
    assert read(exported().rstrip() + end) == ENTRIES


@pytest.mark.parametrize("end", ["", "\n", "\n\n"])
def test_a_file_that_is_cut_anywhere_is_refused(end: str) -> None:
    text = exported().rstrip()
    for length in range(text.index("\n"), len(text)):
        with pytest.raises(ValueError, match="the file is incomplete"):
            read(text[:length] + end)


def test_entries_after_the_last_line_are_refused() -> None:
    with pytest.raises(ValueError, match="line 4 is not an outbox entry"):
        read(exported() + "\n" + exported())
