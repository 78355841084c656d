"""The order service. It has no state of its own: each order is a package, with the order number as its id."""

from dataclasses import dataclass

import wharf

QUEUE = "orders"
PRIORITIES = {"express": 9, "normal": 4, "bulk": 0}


@dataclass(frozen=True)
class Order:
    number: str
    urgency: str
    items: tuple[str, ...]


class Coordinator:
    def __init__(self, client: wharf.Client) -> None:
        self._client = client
        client.create_queue(QUEUE, lease=10, max_attempts=3, backoff={"initial": 0.2})

    def accept(self, order: Order) -> wharf.Submitted:
        """Accepts an order once, however often it is sent. Raises `IdConflict` if another order has its number."""
        priority, labels = PRIORITIES[order.urgency], {"urgency": order.urgency}
        return self._client.submit(QUEUE, {"items": order.items}, id=order.number, priority=priority, labels=labels)

    def look_up(self, number: str) -> wharf.Package:
        return self._client.get(QUEUE, number)

    def overview(self) -> str:
        stats = self._client.get_queue(QUEUE).stats
        return f"ready {stats.ready}, leased {stats.leased}, completed {stats.completed}, dead {stats.dead}"

    def close(self, timeout: float) -> wharf.QueueStats:
        """Stops accepting orders and waits until all have finished."""
        self._client.seal_queue(QUEUE)
        return self._client.wait_queue(QUEUE, timeout=timeout).stats
