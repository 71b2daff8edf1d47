"""Every difference between the localities that the tests of this package allow."""

ONE_COPY = ("local", "writer", "host")

EXCEPTIONS = (
    # The tests, as a pattern of their ids; the localities that skip them; the reason.
    ("*-strong]", ONE_COPY, "the strong tier is always spread"),
    ("*::test_only_a_write_creates_*", ("local", "writer"), "they hold no named values"),
    (
        "*::test_ranks_in_different_zones_*",
        ("local", "host"),
        "the ranks of an engine must name one zone, or one host node",
    ),
    ("test_filters.py::*", ("host",), "no Bloom filter covers the other hosts"),
    ("*::test_view_of_a_corrupt_block_falls_back_*", ONE_COPY, "a store makes no second copy"),
)
