"""Turns values into the text, links and markup that admin pages show.

Lists read only the *start* of each payload. A longer payload is *cut*, and what remains is not valid JSON, so it is
split into tokens instead of parsed. A *mark* is how Orbit or Celery writes a value that JSON lacks: a wrapper such as
`{"$orbit.typed": value}` or `{"__type__": "uuid", "__value__": value}`, or the special exponent of a decimal.
"""
