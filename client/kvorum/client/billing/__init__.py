"""Usage metering in workers, and the administration of usage, prices and the hot pool."""
