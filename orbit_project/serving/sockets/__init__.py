"""The embedded HTTP and WebSocket server and its event loop."""
