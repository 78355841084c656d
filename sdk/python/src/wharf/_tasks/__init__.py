"""Typed tasks, a layer over `Client` and `Worker`."""
