"""The two forms in which KV is stored. Both take the same transfers.

`blocks` are addressed by tokens, and serve one group of full attention. `rows` are addressed by
name, and serve any KV cache groups. `choice` selects one for an engine.
"""
