"""TLS for the direct connection, in memory.

An `ssl.SSLSocket` writes without `MSG_NOSIGNAL`, so a closed connection would kill a program that has restored the
default action of SIGPIPE. The connection therefore makes the system calls itself.
"""

import socket
import ssl
from contextlib import suppress

NO_SIGPIPE: int = getattr(socket, "MSG_NOSIGNAL", 0)
READ_BYTES = 1 << 16


class Tls:
    def __init__(self, context: ssl.SSLContext, host: str, channel: socket.socket) -> None:
        """Makes the handshake, within the socket's timeout for each step."""
        self.is_closed = False
        """The peer will send nothing more."""
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._session = context.wrap_bio(self._incoming, self._outgoing, server_hostname=host)
        while not self._advance_handshake(channel):
            if not (data := channel.recv(READ_BYTES)):
                raise OSError("the connection was closed during the TLS handshake")
            self._incoming.write(data)

    def encrypt(self, data: bytes) -> bytes:
        self._session.write(data)
        return self._outgoing.read()

    def decrypt(self, data: bytes) -> bytes:
        """Returns the content of the records that are now complete. Raises `ssl.SSLError`."""
        self._incoming.write(data)
        content = b""
        with suppress(ssl.SSLWantReadError):
            while part := self._session.read(READ_BYTES):
                content += part
            self.is_closed = True
        return content

    def _advance_handshake(self, channel: socket.socket) -> bool:
        """Returns whether it is complete."""
        try:
            self._session.do_handshake()
        except ssl.SSLWantReadError:
            return False
        finally:
            channel.sendall(self._outgoing.read(), NO_SIGPIPE)
        return True
