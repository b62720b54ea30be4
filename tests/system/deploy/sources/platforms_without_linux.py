# A test may join this source with others, which define or use some of its names.
# ruff: noqa: F401
import ctypes.util
import os
import select
import selectors
import socket
import sys
import sysconfig
import time
import urllib.request
from prometheus_client import ProcessCollector

sysconfig.get_config_vars()  # loads a module that is named after the real platform
sys.platform = "darwin"
os.process_cpu_count = lambda: 2
selectors.DefaultSelector = selectors.PollSelector
ProcessCollector.collect = lambda self: []  # its result where there is no /proc
for module, names in {
    os: "sched_getaffinity sched_setaffinity pidfd_open pipe2 eventfd memfd_create fdatasync",
    select: "epoll",
    socket: "TCP_KEEPIDLE TCP_USER_TIMEOUT TCP_QUICKACK TCP_CORK SO_PEERCRED",
    time: "CLOCK_BOOTTIME",
}.items():
    for name in names.split():
        vars(module).pop(name, None)
