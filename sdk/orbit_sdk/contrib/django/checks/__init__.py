"""The system checks of a Django project. `apps.py` registers them."""
