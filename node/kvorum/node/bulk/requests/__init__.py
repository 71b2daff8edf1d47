"""The handlers of the bulk protocol's requests, and their dispatch by opcode."""
