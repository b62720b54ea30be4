"""What a program writes from the code says what the code says."""

from tools.pages import LEFT_OUT, PACKAGES, ROOT, WITHOUT_SENTENCE, first_sentence, pages


def test_the_pages_list_the_modules_and_the_settings_that_there_are():
    for page, text in pages().items():
        assert page.read_text() == text, "make docs"


def test_every_module_of_the_product_begins_with_a_sentence():
    modules = [module for package in PACKAGES for module in (ROOT / package).rglob("*.py")]
    listed = [module for module in modules if not LEFT_OUT & set(module.parts) and module.stem not in WITHOUT_SENTENCE]

    assert [module for module in listed if not first_sentence(module)] == []
