"""A pytest plug-in that ends a shared fixture after the last test that uses it.

pytest keeps a fixture until its module, package or session ends. An idle cluster of three nodes
takes a quarter of a core meanwhile, which the other tests need.
"""

from collections import defaultdict

import pytest


class SharedFixtures:
    def __init__(self):
        self._ending_after = defaultdict(list)

    def pytest_collection_finish(self, session):
        last_users = {}
        for item in session.items:
            for definitions in item._fixtureinfo.name2fixturedefs.values():
                fixture = definitions[-1]  # it overrides the others
                if fixture.scope != "function" and fixture.baseid:  # not one of pytest's own
                    last_users[fixture] = item
        for fixture, item in last_users.items():
            self._ending_after[item].append(fixture)

    @pytest.hookimpl(trylast=True)
    def pytest_runtest_teardown(self, item):
        for fixture in reversed(self._ending_after.pop(item, [])):
            fixture.finish(item._request)
