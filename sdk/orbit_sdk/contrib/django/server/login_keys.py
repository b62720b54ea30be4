"""Finds a project's login keys: the option LOGIN_KEY, or keys derived from a secret that it shares with its server."""

import hmac
from collections.abc import Mapping
from typing import Any

from orbit_sdk.contrib.django.server.connection import (
    SECRET_KEY_FILE,
    development_folder,
    find_credentials,
    is_development_node,
)
from orbit_sdk.contrib.django.server.options import NodeOptions, node_options
from orbit_sdk.encoding.redaction import Secret
from orbit_sdk.errors import ConfigError
lazy from orbit_sdk.contract.logins import KEY, KEY_RULE


def login_keys(options: Mapping[str, Any]) -> list[str]:
    node, keys = node_options(options), configured_keys(options)
    if node is not None:
        keys += node_keys(node)
    elif is_development_node(find_credentials(options)):
        keys += development_keys()
    if not keys:
        raise ConfigError(
            "the project has no key for Orbit's admin site. Set LOGIN_KEY in the OPTIONS of TASKS to at least 32 "
            "random characters, and ORBIT_LOGIN_KEYS on the server to APPLICATION=KEY"
        )
    return keys


def configured_keys(options: Mapping[str, Any]) -> list[str]:
    if options.get("LOGIN_KEY") in (None, ""):
        return []
    if not isinstance(options["LOGIN_KEY"], str) or not KEY.fullmatch(options["LOGIN_KEY"].strip()):
        raise ConfigError(f"LOGIN_KEY must be {KEY_RULE}")
    return [Secret(options["LOGIN_KEY"].strip())]


def node_keys(node: NodeOptions) -> list[str]:
    return [_derive(key, node.application) for key in node.secret_keys]


def development_keys() -> list[str]:
    """Derive a key from the development server's own secret, because a SECRET_KEY for development is often public."""
    return [_derive((development_folder() / SECRET_KEY_FILE).read_bytes(), application="")]


def _derive(key: bytes, application: str) -> str:
    return Secret(hmac.new(key, f"orbit node login {application}".encode(), "sha256").hexdigest())
