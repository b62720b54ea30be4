"""Identifies the operator, and restricts pages to the tenants that they may see."""
