"""The methods of `OrbitClient`, in one module for each resource of the API.

`AsyncOrbitClient` runs these same functions on its own `call`, `_drive` and `_items`. So a method does its I/O by
exactly one of those three, and returns that result untouched (docs/internals/decisions/sdk.md).

`one(kind, member, **values)` reads that member of the response as `kind`, and checks that it has those values. `page`
does the same for each item of a list. An option whose value is None is not sent.
"""
