"""`kvorum status`, and the sections of its report."""
