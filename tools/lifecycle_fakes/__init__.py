"""Fake upstream and storage nodes that run as real processes, for tests, the example and experiments.

They share no protocol code with Orbit, so that the same codec bug cannot be on both sides.
"""
