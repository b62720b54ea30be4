"""The Django project that `teller_processes.py` runs. Its files are in the working directory."""
