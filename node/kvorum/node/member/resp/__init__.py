"""The RESP port, which serves Redis clients. See docs/guides/redis.md.

`server` accepts connections, and a `session` parses (`protocol`) and translates (`commands`) their
requests. `keyspace` routes the resulting `operations` to each key's primary, through `forwarding`
if that is another node, where `store` executes them. A `transaction` first takes the `locks` of all
its keys.
"""
