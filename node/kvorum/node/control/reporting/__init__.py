"""The parts of the metrics, the status and the load report that kinds of node share."""
