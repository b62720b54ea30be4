"""In-process events that wake a periodic loop early. Each loop also polls."""

import threading

DELIVER = threading.Event()
NOTIFY = threading.Event()
