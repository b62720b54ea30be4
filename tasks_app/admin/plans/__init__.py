"""Admin pages of plans."""
