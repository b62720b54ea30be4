"""Code that both the SDK and the server contain, because neither package requires the other.

The server has this folder as `tasks_app.shared`: a symbolic link in a checkout, and a copy in its wheel. Modules here
therefore import nothing else from Orbit, and import each other by relative names.
"""
