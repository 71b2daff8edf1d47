"""`kvorum plan`, and its tables and plot."""
