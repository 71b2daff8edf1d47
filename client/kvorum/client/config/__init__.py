"""A client's settings, its namespace's policy, and their environment variables."""
