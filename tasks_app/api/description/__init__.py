"""Declares the API's operations and schemas, from which the OpenAPI document is generated.

A *component* is a named schema, and `ref(name)` refers to one. The first argument of `response_object` lists the
optional members.
"""
