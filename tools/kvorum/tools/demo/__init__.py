"""The demo: a real model, two workers and a three-zone cluster that loses a zone."""
