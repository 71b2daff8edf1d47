"""One module per `kvorum` subcommand; each defines `command`."""
