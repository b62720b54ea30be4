"""The dashboard: totals, charts, what needs attention and the getting-started steps.

- A *tile* is one check in the "Needs attention" list, such as "Dead letters". Templates call its result a *need*.
- `Figures` are the event counts and queue waits of one span of time. `waited_ms(95)` is the 95th percentile of the
  waits, or None if no task started.
- An `Overview` covers a period. Its `points` pair each interval's start with its figures.
- A `ReportLine` has the figures of one application, queue or handler, for the period (`now`) and for the same period a
  week earlier (`before`).
"""
