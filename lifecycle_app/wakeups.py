"""Events within a process that wake a periodic loop early. Each loop also looks by itself."""

import threading

DELIVER = threading.Event()  # a row waits for delivery
NOTIFY = threading.Event()  # a notification waits for sending
