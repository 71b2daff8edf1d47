"""Consensus across zones: a replicated log and the state machines that it drives."""
