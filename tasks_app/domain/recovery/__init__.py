"""Makes a database that was restored from a backup safe to use (`orbit_recover`)."""
