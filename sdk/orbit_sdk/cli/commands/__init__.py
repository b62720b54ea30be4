"""The commands, one module for each group.

They use `session.client`, or `session.one_page`, whose lists end after one page. With `--json`, `session.show` and
`session.show_table` print their `data` instead of the text, or else the last response.

A *revision* is a token with which the server refuses a change if its object has changed since it was read. A *hold* is
a pause of a queue or fairness key that a snoozing task has asked for. A *burst* is a worker's run with `--burst`, which
ends once nothing is due. In the help of the debounce options, it is the calls that share a key.
"""
