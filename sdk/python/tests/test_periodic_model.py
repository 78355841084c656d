"""Random deployments of periodic tasks, against a model of the cluster.

Before each call of a worker, anything can happen: other workers start, stop and reconcile, an operator pauses a
schedule, or the worker crashes. A write can also take effect and lose its response.
"""

from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, replace
from random import Random

import pytest

import wharf
from wharf import proto
from wharf._tasks.periodic import Schedules

QUEUES = ("p", "q")


@dataclass(frozen=True)
class Stored:
    name: str
    kind: str
    queue: str
    cron: str
    labels: dict
    revision: int = 0
    paused: bool = False


FOREIGN = {
    "task.manual": Stored("task.manual", "manual", "p", "@daily", {}),
    "task.other": Stored("task.other", "other", "q", "@daily", {"task.app": "other", "task.declaration": "0"}),
}


class World:
    def __init__(self, seed):
        self.random = random = Random(seed)
        self.releases = [
            {(kind, random.choice(QUEUES), random.choice(["@daily", "@hourly"])) for kind in random.sample("abc", 2)}
            for _ in range(3)
        ]
        self.schedules, self.paused, self.revision = dict(FOREIGN), set(), 0
        self.connected, self.reconciling = [], []
        self.writes, self.calm = Counter(), False

    def happens(self, probability):
        return not self.calm and self.random.random() < probability

    def event(self):
        choose = self.random.choice
        action = choose(["start", "stop", "pause", "reconcile", "reconcile"])
        idle = [worker for worker in self.connected if worker not in self.reconciling]
        if action == "start" and len(self.connected) < 3:
            self.connected.append(Worker(self, choose(self.releases), choose([QUEUES, ["p"], ["q"]])))
        elif action == "stop" and self.connected:  # If it is reconciling, it continues without a session.
            self.connected.remove(choose(self.connected))
        elif action == "pause" and (name := f"task.{choose('abc')}") in self.schedules:
            self.paused ^= {name}
            self.store(replace(self.schedules[name], paused=name in self.paused))
        elif action == "reconcile" and idle and len(self.reconciling) < 2:
            choose(idle).reconcile()

    def store(self, schedule):
        self.revision += 1
        self.schedules[schedule.name] = replace(schedule, revision=self.revision)

    def declarations(self):
        """Pairs of a stored schedule and a connected worker that declares it."""
        return {
            (each.name, each.revision, worker)
            for each in self.schedules.values()
            for worker in self.connected
            if (each.kind, each.queue, each.cron) in worker.release and each.queue in worker.queues
        }


class Worker:
    """The real `Schedules` of a worker, and the client that it calls."""

    def __init__(self, world, release, queues):
        self.world, self.release, self.queues = world, release, queues
        tasks = [(proto.Schedule(cron=cron), wharf.NewPackage(queue, kind=k)) for k, queue, cron in sorted(release)]
        self.schedules = Schedules("shop", True, tasks, QUEUES, queues)
        self.labels = self.schedules.labels()

    def reconcile(self):
        self.world.reconciling.append(self)
        with suppress(wharf.Unavailable):
            self.schedules.reconcile(self)
        self.world.reconciling.pop()

    def interrupt(self):
        world = self.world
        while world.happens(0.4):
            world.event()
        if world.happens(0.05):
            if self in world.connected and world.happens(0.5):
                world.connected.remove(self)
            raise wharf.Unavailable("a crash or an outage")

    def check_write(self, name, action):
        """A worker cannot know what has changed since it read the schedules. Convergence covers that."""
        assert name not in FOREIGN
        assert name not in {each[0] for each in self.declared_at_read & self.world.declarations()}
        self.world.writes[action] += 1

    def list_schedules(self, prefix):
        self.interrupt()
        self.declared_at_read = self.world.declarations()
        return list(self.world.schedules.values())

    def get_queue(self, queue):
        self.interrupt()

    def list_workers(self, queue):
        self.interrupt()
        return [worker for worker in self.world.connected if queue in worker.queues]

    def list_packages(self, queue, **_):
        self.interrupt()
        return []

    def rpc(self, request, *_, **__):
        self.interrupt()
        name, package = request.schedule.name, request.schedule.package
        if (old := self.world.schedules.get(name)) and not request.replace:
            raise wharf.ScheduleExists(name)
        self.check_write(name, "update" if old else "create")
        new = Stored(name, package.kind, package.queue, request.schedule.cron, dict(package.labels))
        self.world.store(replace(new, paused=bool(old and old.paused)))
        self.interrupt()
        return proto.CreateScheduleResponse()

    def delete_schedule(self, name, if_revision=None):
        self.interrupt()
        if name not in self.world.schedules:
            raise wharf.NotFound(name)
        if if_revision not in (None, self.world.schedules[name].revision):
            raise wharf.RevisionMismatch(name)
        self.check_write(name, "delete")
        assert name not in self.world.paused
        del self.world.schedules[name]
        self.interrupt()


def settle(world):
    """Without faults, two rounds reach a state that no worker changes."""
    for _ in range(3):
        before = dict(world.schedules)
        for worker in world.connected:
            worker.reconcile()
    assert world.schedules == before


@pytest.mark.parametrize("seed", range(10))
def test_deployments_converge_and_keep_pauses(seed):
    writes = Counter()
    for run in range(10):
        world = World(f"{seed}.{run}")
        for _ in range(60):
            world.event()
        world.calm = True
        final = world.releases[0]
        world.connected += [Worker(world, final, [queue]) for queue in QUEUES]
        settle(world)  # Overlapping releases do not fight.
        world.connected = [worker for worker in world.connected if worker.release == final]
        settle(world)
        stored = world.schedules.values()
        assert final <= {(each.kind, each.queue, each.cron) for each in stored}
        assert world.schedules.keys() == {*FOREIGN, *world.paused, *(f"task.{kind}" for kind, _, _ in final)}
        assert {each.name for each in stored if each.paused} == world.paused
        writes += world.writes
    assert writes.keys() == {"create", "update", "delete"}
