"""Opens the WebSocket to a server (`handshake.py`), and keeps the worker connected (`link.py`)."""
