"""Turns values into the text, links and markup that admin pages show."""
