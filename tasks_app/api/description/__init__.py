"""Declares the API's operations and schemas, from which the OpenAPI document is generated."""
