"""A proxy for web clients: `GET /NAME` asks a fetcher for the dataset of that name and returns it."""

import os
import signal
import sys
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import wharf

client = wharf.Client()


class Proxy(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        try:
            dataset = client.call("fetch", self.path.strip("/"), labels={"source": "web"}, timeout=30) or b""
        except wharf.NoResult as error:
            return self.send_error(HTTPStatus.BAD_GATEWAY, explain=str(error))
        except wharf.Error as error:
            return self.send_error(HTTPStatus.SERVICE_UNAVAILABLE, explain=str(error))
        self.send_response(HTTPStatus.OK)
        self.send_header("Content-Length", str(len(dataset)))
        self.end_headers()
        self.wfile.write(dataset)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    ThreadingHTTPServer(("127.0.0.1", int(os.environ.get("PROXY_PORT", "8080"))), Proxy).serve_forever()
