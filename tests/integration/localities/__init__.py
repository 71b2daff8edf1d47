"""The behaviour of the client and the prompt layer, which must not depend on the locality.

A test that uses the fixture `site` runs once for each locality, except as `exceptions.py` says.
"""
