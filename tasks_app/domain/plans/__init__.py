"""Plans: recurring schedules that submit tasks."""
