"""Runs the steps and the example files of the deployment guide."""
