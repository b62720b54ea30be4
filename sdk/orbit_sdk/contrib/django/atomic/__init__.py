"""The completion records of atomic tasks and steps."""
