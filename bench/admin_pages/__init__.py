"""Measures the server time of every kind of admin page. Run `python -m bench.admin_pages --help`."""
