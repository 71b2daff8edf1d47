"""`kvorum demo` and `kvorum demo autoscale`."""
