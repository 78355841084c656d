"""The worker process: runs handlers in threads, asyncio tasks or child processes.

It holds no gRPC connection. `wharf._connection` does that, in a child process.
"""
