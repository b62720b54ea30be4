"""Converts values to and from the JSON and text that Orbit exchanges."""
