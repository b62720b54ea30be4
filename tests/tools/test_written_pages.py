"""Generated documentation is up to date."""

from tools.pages import pages


def test_the_settings_page_matches_the_declared_settings():
    for page, text in pages().items():
        assert page.read_text() == text, "run `make docs`"
