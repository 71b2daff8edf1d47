"""Runs at the start of every Python process that has this directory in `PYTHONPATH`.

A node starts its data process itself, so the benchmark cannot give that one another command.
"""

from bench.host import node_setup

node_setup.prepare()
