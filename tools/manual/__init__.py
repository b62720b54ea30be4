"""Checks the manual, and builds it as a site."""
