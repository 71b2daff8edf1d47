"""Decides which nodes a lookup, fetch or store goes to, how long to wait, and when to retry.

`RequestPlanner` holds the rules and the budgets of one client. `LookupPlan`, `FetchPlan` and
`StorePlan` each track one operation. `ops.blocking` and `AsyncDriver` both follow them and do the
I/O. Nothing here does I/O or reads a clock: `now` is an argument, in seconds of `time.monotonic`.
"""
