"""Background upkeep of the database: measurements, consistency checks and retention."""
