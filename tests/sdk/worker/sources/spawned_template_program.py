"""A worker with a handler that says which process has loaded it. The argument names what the program opens."""

import logging
import os
import signal
import socket
import sqlite3
import subprocess
import sys
import threading

from orbit_sdk import Worker

LOADED_BY = os.getpid()
match sys.argv[1]:
    case "thread":
        threading.Thread(target=threading.Event().wait, daemon=True).start()
    case "connection":
        connection = socket.socketpair()
    case "subprocess":
        converter = subprocess.Popen(["cat"], stdin=subprocess.PIPE)
    case "database":
        database = sqlite3.connect(f"{__file__}.sqlite3")
        database.execute("SELECT * FROM sqlite_master")
    case "logs":
        logging.getLogger("shop").addHandler(logging.FileHandler(f"{__file__}.log"))
        statsd = socket.socket(type=socket.SOCK_DGRAM)

worker = Worker.from_env(queues=["reports"], concurrency=1)


@worker.handler("describe", process=True)
def describe(ctx, payload):
    return {"pid": os.getpid(), "loaded_by": LOADED_BY}


@worker.handler("die", process=True)
def die(ctx, payload):
    os.kill(os.getpid(), signal.SIGKILL)


worker.run()
