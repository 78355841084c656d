"""Limits a worker to the tasks that it can start at once: above a limit, and because `max_run` counts from delivery."""

from __future__ import annotations

from typing import Any

from celery.worker import state


def count(worker: Any) -> int:
    return int(getattr(worker, "max_concurrency", None) or worker.pool.limit)


def limit(worker: Any) -> int:
    """The number of leases that the worker may hold. A task keeps its slot after its lease has ended."""
    slots = count(worker)
    requests = [request for ref in list(state.reserved_requests.data) if (request := ref())]  # Threads change the set.
    if len(requests) >= slots:
        return 0
    return int(slots - sum(request.acknowledged or has_lost_lease(request) for request in requests))


def has_lost_lease(request: Any) -> bool:
    received = getattr(request.message, "received", None)
    return received is not None and received._lost is not None
