"""A Wagtail project without tasks of its own."""
