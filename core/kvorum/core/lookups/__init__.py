"""The modes and the results of a lookup, which the client and the node share."""
