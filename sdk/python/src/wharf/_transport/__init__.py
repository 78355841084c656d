"""Connections, failover and retries, shared by the blocking client, the asyncio client and the worker."""
