"""Tests that cross packages, most of them with real processes."""
