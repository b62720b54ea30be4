"""Checks that programs written for a release, and data stored by it, work with the current code."""
