"""`kvorum demo autoscale`: real traffic takes a local cluster through the three load levels."""
