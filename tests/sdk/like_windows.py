"""`python like_windows.py MODULE ARGUMENTS` runs a module in a simulation of Windows.

The SDK sees the platform `win32`, without the modules, functions and signals that Windows lacks. Other libraries
still see this system, because their Windows code needs the real one. Paths, encodings and sockets are not simulated.
"""

import builtins
import re
import runpy
import sys
from types import ModuleType

MISSING_MODULES = {"fcntl", "grp", "posix", "pty", "pwd", "readline", "resource", "syslog", "termios", "tty"}
MISSING_NAMES = {
    "os": r".*fork.*|[gs]et(e|re|res)?[ug]id|[gs]et(pg.*|sid|groups|priority|loadavg)|killpg|wait(id|3|4)?|W[A-Z]+"
    r"|P_(PID|PGID|ALL)|O_(NONBLOCK|CLOEXEC|NOFOLLOW|DIRECTORY)|(sched|posix|pidfd)_.*|[fl]?chown|fchmod|lockf|mkfifo"
    r"|nice|pread|pwrite|pipe2|fdatasync|f?statvfs|sysconf|uname|[gs]et_blocking",
    "select": r"e?poll|E?POLL.*|PIPE_BUF",
    "signal": r"SIG(?!(ABRT|FPE|ILL|INT|SEGV|TERM|_DFL|_IGN)$).*|sig(?!nal$).*|pthread_.*|alarm|pause|[gs]etitimer",
    "socket": r"AF_UNIX|MSG_DONTWAIT|SO_REUSEPORT|SOCK_(NONBLOCK|CLOEXEC)|TCP_(INFO|USER_TIMEOUT)|(send|recv)_fds",
    "time": r"clock_.*|CLOCK_.*|tzset",
    "sys": r"abiflags",
}
VALUES = {"sys.platform": "win32", "os.name": "nt"}
# This module fails to load on Windows, in the same way as it does here.
SIMULATED = ("orbit_sdk", "multiprocessing.popen_fork")
real_import = builtins.__import__


class WindowsModule(ModuleType):
    def __getattr__(self, name):
        if re.fullmatch(MISSING_NAMES[self.__name__], name):
            raise AttributeError(f"module {self.__name__!r} has no attribute {name!r}")
        return VALUES.get(f"{self.__name__}.{name}") or getattr(sys.modules[self.__name__], name)

    def __setattr__(self, name, value):
        setattr(sys.modules[self.__name__], name, value)


def import_as_on_windows(name, globals=None, locals=None, fromlist=(), level=0):
    module = real_import(name, globals, locals, fromlist, level)
    if not (globals or {}).get("__name__", "").startswith(SIMULATED):
        return module
    if name in MISSING_MODULES:
        raise ModuleNotFoundError(f"No module named {name!r}", name=name)
    return WindowsModule(name) if name in MISSING_NAMES else module


if __name__ == "__main__":
    builtins.__import__ = import_as_on_windows
    del sys.argv[0]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
