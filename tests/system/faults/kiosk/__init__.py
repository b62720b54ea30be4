"""The Django project of `embedded_servers.py`. Its journal is in the working directory."""
