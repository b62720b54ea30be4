"""The undocumented names of other libraries (docs/internals/patches.md). This is not an API.

Each module lists its names in tables of `Names`, which are checked at startup. Importing one needs only the standard
library.
"""
