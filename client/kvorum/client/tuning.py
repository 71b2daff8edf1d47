"""Reads and publishes the tuning that all cache nodes apply."""

from kvorum.client.admin.tuning import ClusterTuning
from kvorum.core.config.tuning import Tuning

__all__ = ["ClusterTuning", "Tuning"]
