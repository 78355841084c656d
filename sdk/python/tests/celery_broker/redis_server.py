"""Runs Redis as a result backend."""

import socket
import subprocess
import time
from contextlib import contextmanager

from wharf.testing import free_port


@contextmanager
def redis_server():
    """Yields the port."""
    port = free_port()
    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as server:
        try:
            while not _is_listening(port):
                assert server.poll() is None, "redis-server has exited"
                time.sleep(0.02)
            yield port
        finally:
            server.kill()


def _is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
