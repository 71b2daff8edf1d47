"""A node's data process: the engine, the arena, the bulk plane and the tiers, without gRPC.

It is a separate process because of the GIL: one busy Python thread cut transfer throughput
twentyfold. The control process starts it; see `kvorum.node.control.data_launcher`.
"""
