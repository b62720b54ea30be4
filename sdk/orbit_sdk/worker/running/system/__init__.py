"""Deals with the operating system: forks, orphans, zombies and memory."""
