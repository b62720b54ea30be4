"""The dashboard: totals, charts, what needs attention and the getting-started steps."""
