"""`kvorum controller`, and the Secrets that it maintains."""
