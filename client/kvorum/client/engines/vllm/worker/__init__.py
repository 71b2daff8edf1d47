"""The worker side: moves one rank's pages to and from the cluster."""
