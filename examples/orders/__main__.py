"""Order processing with priorities, deduplication and retries, on a cluster that loses its leader.

sdk/python/run examples/orders
"""

import json
import sys
import time
import urllib.request
from contextlib import ExitStack
from itertools import cycle
from statistics import mean

import wharf
from coordinator import PRIORITIES, QUEUE, Coordinator, Order
from wharf.testing import Cluster

ORDERS = [Order(f"order-{number}", urgency, ("cup",)) for number, urgency in zip(range(450), cycle(PRIORITIES))]
RETRIED = Order("order-retried", "express", ("out of stock",))
REJECTED = Order("order-rejected", "express", ("discontinued",))

packed: list[str] = []  # The urgency of each order, in the order of packing.


def pack(package: wharf.Delivery) -> str:
    items = package.json()["items"]
    if "discontinued" in items:
        raise wharf.PermanentFailure("the item is discontinued")
    if "out of stock" in items and package.attempt == 1:
        raise wharf.RetryAfter(0.2, "the item is out of stock")
    time.sleep(0.02)
    packed.append(package.labels["urgency"])
    return f"packed: {', '.join(items)}"


def take_orders(desk: Coordinator) -> None:
    for order in (*ORDERS, RETRIED, REJECTED):
        desk.accept(order)
    check("a repeated order is recognized", desk.accept(ORDERS[0]).duplicate)
    try:
        desk.accept(Order(ORDERS[0].number, "normal", ("plate",)))
        sys.exit("FAILED: an order number was used twice")
    except wharf.IdConflict as error:
        print(f"a different order with the same number is rejected: {error}")


def pack_orders(desk: Coordinator, cluster: Cluster) -> None:
    with ExitStack() as workers:
        for name in ("ann", "bob", "cid"):
            worker = wharf.Worker(cluster.addr, name=name, concurrency=2)
            worker.handler(QUEUE)(pack)
            workers.enter_context(worker.background())
        while len(packed) < len(ORDERS) // 3:
            print(desk.overview())
            time.sleep(0.25)
        cluster.kill(leader := cluster.leader())
        print(f"killed the leader, node {leader}")
        stats = desk.close(timeout=60)
    check(desk.overview(), (stats.completed, stats.dead) == (len(ORDERS) + 1, 1))


def report(desk: Coordinator, cluster: Cluster) -> None:
    check("each order was packed once", len(packed) == len(ORDERS) + 1)
    retried, rejected = desk.look_up(RETRIED.number), desk.look_up(REJECTED.number)
    check(f"{retried.id} took {retried.attempts} attempts: {retried.result()}", retried.attempts == 2)
    check(f"{rejected.id} is {rejected.state} after one attempt", (rejected.state, rejected.attempts) == ("DEAD", 1))
    ranking = sorted(PRIORITIES, key=lambda urgency: mean(i for i, seen in enumerate(packed) if seen == urgency))
    check(f"urgent orders went first: {', '.join(ranking)}", ranking == list(PRIORITIES))
    admin = cluster.admin_url(cluster.leader())
    with urllib.request.urlopen(f"{admin}/stats.json", timeout=30) as response:
        [queue] = json.load(response)["queues"]
    check(f"/stats.json counts {queue['completed']} completed orders", queue["completed"] == len(packed))
    with urllib.request.urlopen(f"{admin}/metrics", timeout=30) as response:
        depths = [line for line in response.read().decode().splitlines() if line.startswith("wharf_queue_packages{")]
    check("/metrics counts the dead order", any(line.endswith('state="dead"} 1') for line in depths))


def check(claim: str, holds: bool) -> None:
    if not holds:
        sys.exit(f"FAILED: {claim}")
    print(claim)


if __name__ == "__main__":
    with Cluster(nodes=3) as cluster, wharf.Client(cluster.addr) as client:
        desk = Coordinator(client)
        take_orders(desk)
        pack_orders(desk, cluster)
        report(desk, cluster)
