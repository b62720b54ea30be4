"""The Django project that `rolling_restarts.py` restarts. Its files are in the working directory."""
