"""Opens the WebSocket to a node (`handshake.py`), and keeps the worker connected (`link.py`)."""
