"""Opens the WebSocket to a server, and keeps the worker connected.

A connection is *established* once the server has sent `welcome`. The *writer* is the asyncio task that sends the
protocol's frames whenever it is woken.
"""
