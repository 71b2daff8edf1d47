"""The data process of a node: engine, arena and everything that moves bytes, without gRPC.

It is a process of its own because Python code that runs beside the movers takes their rate away:
one busy thread measured twentyfold. `main` is its program; the control process starts it, see
`kvorum.node.data_launcher`.
"""
