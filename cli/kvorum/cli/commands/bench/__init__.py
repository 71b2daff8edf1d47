"""`kvorum bench`, and its tables and plots."""
