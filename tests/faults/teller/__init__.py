"""The Django project that `outcomes.py` runs. Its files are in the working directory."""
