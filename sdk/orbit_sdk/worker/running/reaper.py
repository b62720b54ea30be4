"""Runs `system/reaper.py` from its former path.

After an upgrade in place, a worker of 1.7.0 runs this file to replace a reaper that has died.
"""

import runpy
from pathlib import Path

if __name__ == "__main__":
    runpy.run_path(str(Path(__file__).parent / "system" / "reaper.py"), run_name="__main__")
