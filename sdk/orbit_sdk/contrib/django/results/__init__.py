"""The result of a Django task. `result.py` defines it, and `building.py` fills it in."""
