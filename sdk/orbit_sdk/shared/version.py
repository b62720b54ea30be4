"""The version of the server and the SDK."""

VERSION = "2.0.0"
