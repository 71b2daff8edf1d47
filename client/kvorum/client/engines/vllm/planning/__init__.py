"""The scheduler side, for both stored formats. Start at `planner`, which owns the other parts."""
