"""Measures long workflows: agents whose turns are steps that call a mock model."""
