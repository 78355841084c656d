"""The connection process: a child of each worker that speaks the worker protocol for it.

A handler that holds the GIL stops every other Python thread of its process, so no thread could extend its lease or
reconnect after a failover. This process has its own GIL and runs no application code. It also batches settlements, and
takes the gRPC work off the handlers' CPU core.
"""
