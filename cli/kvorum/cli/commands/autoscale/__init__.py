"""The `kvorum autoscale` command and its subcommands."""
