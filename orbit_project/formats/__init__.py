"""Date formats of the admin site: the same in every language, sortable, to the second, with the time zone."""
