"""In-process events that wake a periodic loop early. Each loop also polls."""

import threading

DELIVER = threading.Event()  # a row waits for delivery
NOTIFY = threading.Event()  # a notification waits for sending
