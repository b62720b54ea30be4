"""The version of the server and the SDK."""

VERSION = "1.10.0"
