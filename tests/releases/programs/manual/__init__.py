"""Runs the Python examples of a release's README and guides, and checks what their pages promise."""
