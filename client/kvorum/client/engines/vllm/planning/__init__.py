"""The scheduler side of both routes. Start at `planner`, which owns the other parts."""
