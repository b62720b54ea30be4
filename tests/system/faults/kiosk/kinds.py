"""The kinds of order, which are also the names of their tasks."""

PLAIN, SAFE, ORDERED, RECALLED = "plain", "safe", "ordered", "recalled"
SEQUENCES = 5
