"""Pages, filters, searches and exports lists that may be too long to count.

A list is ordered by a unique, time-ordered *key*, usually the primary key. A page reads one *window* of rows, which
begins after the *cursor*, where the previous page ended. If no index finds the matches, the page *scans*: its window
ends at a *boundary*, after `SCANNED_ROWS_MAX` rows, and it says so and links to the rest.

The filters and the search record in the request's `Scan` how their rows are best found. A search term can mean several
things, which are its *modes*. A search covers all of them, unless the URL names one.

A search must not match a payload that pages hide, because repeated searches would reveal it piece by piece. A payload
is hidden if its task is sensitive, or if it is a Celery message whose caller has hidden the arguments.
"""
