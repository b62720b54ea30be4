"""The private names of other libraries, in one module for each (docs/internals/patches.md). This is not an API.

Importing these modules needs only the standard library. Celery's names are in `contrib.celery.internals`.
"""
