"""The measurements and conditions that clients and nodes report, and their summaries."""
