"""A project whose deploy upgrades Orbit and begins to use tags, sequences and `on_failure`."""
