"""Runs several server processes behind one port."""
