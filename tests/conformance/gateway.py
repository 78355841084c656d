"""A link that can answer every request with an HTML page, as an HTTP/2 proxy with a wrong configuration does."""

import asyncio
from contextlib import suppress

import h2.config
import h2.connection
import h2.events
import h2.exceptions
from proxy import Proxy


class Gateway(Proxy):
    def __init__(self, target: str) -> None:
        self._status = 0
        self.refused: list[str] = []
        """The method of each request that has got a page since the last `fail`."""
        super().__init__(target)

    def fail(self, status: int) -> None:
        self._status, self.refused = status, []
        self.reset_connections()

    def recover(self) -> None:
        self._status = 0
        self.reset_connections()

    async def _serve(self, near_reader: asyncio.StreamReader, near: asyncio.StreamWriter) -> None:
        if not (status := self._status):
            await super()._serve(near_reader, near)
            return
        self._sockets.add(near)
        http = h2.connection.H2Connection(h2.config.H2Configuration(client_side=False, header_encoding="utf-8"))
        http.initiate_connection()
        with suppress(OSError, h2.exceptions.ProtocolError):
            while data := await near_reader.read(1 << 16):
                for event in http.receive_data(data):
                    if isinstance(event, h2.events.RequestReceived):
                        self._refuse(http, event, status)
                near.write(http.data_to_send())
        near.close()
        self._sockets.discard(near)

    def _refuse(self, http: h2.connection.H2Connection, request: h2.events.RequestReceived, status: int) -> None:
        http.send_headers(request.stream_id, [(":status", str(status)), ("content-type", "text/html")])
        http.send_data(request.stream_id, b"<html>error</html>", end_stream=True)
        with suppress(h2.exceptions.StreamClosedError):  # A unary call has ended already.
            http.reset_stream(request.stream_id)
        self.refused.append(dict(request.headers)[":path"].rpartition("/")[2])
