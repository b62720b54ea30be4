"""Background upkeep of the database: measurements and consistency checks.

A *drift* is a difference between a stored counter and what it counts. An *observation* is one measurement of the whole
system, for `/metrics`. The jobs for count parts and fairness keys use the terms of `domain/limits` and
`domain/fairness`.
"""
