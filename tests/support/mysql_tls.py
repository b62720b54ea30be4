"""Terminates a MySQL client's TLS, so that the proxy can read and lose the packets of an encrypted connection."""

CLIENT_SSL = 0x800
SSL_REQUEST_BYTES = 36  # with its header


def with_tls_offered(greeting: bytes) -> bytes:
    """The server's first packet, changed to announce TLS."""
    # The version string is followed by the connection id, 8 bytes of the nonce and a filler.
    capabilities_at = greeting.index(b"\0", 5) + 14
    changed = bytearray(greeting)
    changed[capabilities_at + 1] |= CLIENT_SSL >> 8
    return bytes(changed)


def without_tls_requested(login: bytes) -> bytes:
    """The client's login packet, as a client without TLS would send it."""
    changed = bytearray(login)
    changed[5] &= ~(CLIENT_SSL >> 8)
    return bytes(changed)


def renumbered(packet: bytes, by: int) -> bytes:
    """The client's request for TLS takes a sequence number that the server never sees."""
    return packet[:3] + bytes([packet[3] + by]) + packet[4:]
