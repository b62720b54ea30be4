"""The version of the server and the SDK. Raise it with each change, or pip will not upgrade."""

VERSION = "1.7.0"
