"""Sequences of faults that random seeds rarely produce. The same oracle judges them."""

from kvorum.consensus.machines.control.host_logs import Forget
from tests.sim.hosts.world import KEYS, NAMES, World


class Script(World):
    """One host with a lease and a block, and a fast network without random faults."""

    def __init__(self):
        super().__init__(seed=0)
        self.host = self.hosts[1]
        self.start([self.host])
        self.wait(1)
        self.host.store(NAMES[0], KEYS[0], is_overwrite=False)
        assert self.host.blocks

    def delay_s(self):
        return 0.001

    def wait(self, duration_s):
        self.run_until(self.now_s + duration_s)

    def perform(self, member, handler):
        self.request(member, handler)
        self.wait(0.01)

    def delete_block(self):
        self.perform(self.members[0], self.members[0].delete(NAMES[0], KEYS[:1]))

    def finish(self):
        """Keep the faults for longer than a lease; without them, the host must apply the delete."""
        self.wait(15)
        self.cuts.clear()
        self.wait(10)
        assert self.host.has_lease(NAMES[0])
        assert not self.host.blocks


def forgotten_host_returns():
    """A delete does not name it, and it polls a member whose last barrier is just before that."""
    script = Script()
    host, (leader, lagging, _) = script.host, script.members
    script.cuts.append({host})
    script.wait(45)
    del leader.registered[host.name]  # as `HostRegistry.expire` does in the end
    host.paused_until_s = script.now_s + 1.2  # so that it polls right after the delete
    script.wait(1)
    script.perform(lagging, lagging.pass_barrier())
    script.perform(leader, leader.submit([Forget(script.leader.roster[host.name])]))
    script.delete_block()
    script.cuts[:] = [{host, lagging}]
    script.finish()


def delete_during_a_slow_barrier():
    """The page of that barrier lacks the delete, and is the last that the host gets."""
    script = Script()
    lagging = script.members[1]
    lagging.lag_s = 3
    script.wait(2.5)
    script.cuts.append({script.host, lagging})
    script.delete_block()
    script.finish()


def delete_after_a_shared_barrier():
    """A later poll shares that barrier, and its page is the last that the host gets."""
    script = Script()
    host, lagging = script.host, script.members[1]
    script.cuts.append({host})
    script.wait(7.5)
    host.paused_until_s = script.now_s + 1.4
    script.wait(1)
    script.perform(lagging, lagging.pass_barrier())
    script.delete_block()
    script.cuts[:] = [{host, lagging}]
    script.finish()


def member_restarts_between_polls():
    """No poll fails, so the host returns a serial that the new run has not reached yet."""
    script = Script()
    host, member = script.host, script.members[0]
    for key in KEYS[1:]:
        script.perform(member, member.delete(NAMES[0], [key]))
    script.wait(1)
    host.paused_until_s = script.now_s + 3
    script.wait(2.5)
    member.start()
    script.wait(1)
    script.cuts.append({host})
    script.delete_block()
    script.finish()
