"""The embedded HTTP and WebSocket server and its event loop, built on Daphne, Twisted and Autobahn.

Methods in camelCase override those libraries' methods, or are called by them. A WebSocket's *application* is the ASGI
application that serves it, and not a tenant.
"""
