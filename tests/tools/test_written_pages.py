"""Generated documentation is up to date."""

from tools.pages import pages


def test_the_generated_lists_match_the_code():
    for page, text in pages().items():
        assert page.read_text() == text, "run `make settings-page`"
