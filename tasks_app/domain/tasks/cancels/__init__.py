"""The building blocks of every cancel. `controls/` and `workflows/trees.py` combine them into operations.

A standing cancel is called an `Order` here.
"""
