"""The programs that run in the environment of the comparison, which lacks the development tools."""
