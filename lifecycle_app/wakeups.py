"""In-process events that wake a periodic loop early. Each loop also polls."""

import threading

DELIVER = threading.Event()  # wakes the delivery of commands to storage nodes
NOTIFY = threading.Event()  # wakes the sending of notifications
