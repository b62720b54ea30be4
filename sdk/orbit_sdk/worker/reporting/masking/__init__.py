"""Hides the arguments of sensitive tasks.

A `Mask` replaces every string and number of one task's payload with `***`, also in the *forms* that `repr`, JSON and
URLs give them.
"""
