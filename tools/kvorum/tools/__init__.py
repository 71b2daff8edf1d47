"""What the `kvorum` commands do, as a library that tests and benchmarks use too.

Nothing here parses a command line. `errors`, `text`, `figures`, `inputs` and `connection` are
shared by the packages.
"""
