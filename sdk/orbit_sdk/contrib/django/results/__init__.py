"""The result of a Django task, and how it is read.

`result.py` defines the class, and `building.py` fills it in. `by_id.py` looks up one result, and `finding.py` searches
by tag. `database_reader.py` reads Orbit's tables directly if they are beside the project's.
"""
