"""The methods of `OrbitClient`, in one module for each resource of the API.

`AsyncOrbitClient` runs these same functions on its own `call`, `_drive` and `_items`. So a method does its I/O by
exactly one of those three, and returns that result untouched (docs/internals/decisions/sdk.md).
"""
