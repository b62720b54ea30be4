"""Tells operators what a worker does: log events, JSON output and liveness.

An event is either *printed* to standard output or *logged* through `logging`. A *quiet* worker prints nothing. A *beat*
tells a supervisor or a health check that the worker's event loop runs.
"""
