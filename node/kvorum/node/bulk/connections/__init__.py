"""Sockets, framing and send queues, and the limits and deadlines of one connection."""
