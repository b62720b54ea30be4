"""Runs an Orbit node from a Django project, and finds the nodes that its other processes run."""
