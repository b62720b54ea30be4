"""The server's management commands, and what they share: arguments, output, and files with secrets.

A credential's *actions* are its permissions in the API. A *credentials file* is the JSON file with a token that clients
and workers read.
"""
