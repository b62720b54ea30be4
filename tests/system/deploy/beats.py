"""A program that a task starts. It notes when it last ran."""

import sys
import time
from pathlib import Path

if __name__ == "__main__":
    while True:
        Path(f"{sys.argv[1]}.beat").touch()
        time.sleep(0.02)
