"""Admin pages of plans.

A plan's schedule is a cron expression or a fixed interval. Its *rules* say what happens if an earlier run is unfinished
(`overlap`), and if runs were missed (`misfire`). An edit stores and activates a new *version* of its definition.
"""
