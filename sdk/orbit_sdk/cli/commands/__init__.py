"""The commands, one module for each group.

They use `invocation.client`, or `invocation.one_page`, whose lists end after one page. With `--json`, `invocation.show`
and `invocation.show_table` print their `data` instead of the text, or else the last response.

A *revision* is a token with which the server refuses a change if its object has changed since it was read.
"""
