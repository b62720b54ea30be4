"""Hides the arguments of sensitive tasks. Start with `scopes.py`.

A `Mask` replaces one task's arguments with `***`: in a text when it is called, and in nested data with `in_data`. It
looks for every string and number of the payload, also in the *forms* that `repr`, JSON and URLs give them.
"""
