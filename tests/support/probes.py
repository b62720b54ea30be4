"""Asks a worker's `--health-addr` whether it is ready."""

import http.client
from contextlib import closing


def is_ready(port: int) -> bool:
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=5)) as connection:
        try:
            connection.request("GET", "/readyz")
            return connection.getresponse().status == 200
        except OSError, http.client.HTTPException:
            return False
