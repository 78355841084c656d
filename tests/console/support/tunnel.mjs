// An HTTP/2 proxy that can be pointed at another cluster, and that records the token of each request.

import { once } from "node:events";
import { connect, createServer } from "node:http2";

export class Tunnel {
  /** For each request, the cluster to which it went and its `authorization` header. */
  requests = [];
  #sessions = new Set();
  #server = createServer().on("session", (session) => this.#serve(session));

  static async start(cluster) {
    const tunnel = Object.assign(new Tunnel(), { cluster });
    await once(tunnel.#server.listen(0, "127.0.0.1"), "listening");
    return tunnel;
  }

  get addr() {
    return `127.0.0.1:${this.#server.address().port}`;
  }

  /** Breaks the connections. Later ones lead to this cluster. */
  leadTo(cluster) {
    this.cluster = cluster;
    for (const session of this.#sessions) session.destroy();
    this.#sessions.clear();
  }

  close() {
    this.leadTo(undefined);
    this.#server.close();
  }

  #serve(session) {
    const { cluster } = this;
    const node = connect(`http://${cluster.nodes.addr}`);
    for (const each of [session, node]) this.#sessions.add(each.on("error", () => {}));
    session.on("stream", (stream, headers) => {
      this.requests.push({ cluster, authorization: headers.authorization });
      forward(stream, node.request(headers));
    });
  }
}

function forward(stream, request) {
  let trailers;
  for (const each of [stream, request]) each.on("error", () => stream.destroy());
  stream.pipe(request);
  stream.on("wantTrailers", () => stream.sendTrailers(trailers ?? {}));
  request.on("trailers", (received) => (trailers = received));
  request.on("response", (headers) => {
    if (stream.destroyed) return;
    // Behind a tunnel, the address that the leader advertises is of no use.
    delete headers["wharf-leader"];
    const endStream = "grpc-status" in headers;
    stream.respond(headers, { endStream, waitForTrailers: !endStream });
    if (!endStream) request.pipe(stream);
  });
}
