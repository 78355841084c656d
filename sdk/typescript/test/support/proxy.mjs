import { once } from "node:events";
import { connect, createServer } from "node:net";
import { Transform } from "node:stream";

/** Listens on loopback until the test ends, and returns the port. */
export async function listen(t, server, host = "127.0.0.1") {
  const sockets = new Set();
  server.on("connection", (socket) => sockets.add(socket));
  await once(server.listen(0, host), "listening");
  t.after(() => {
    server.close();
    for (const socket of sockets) socket.destroy();
  });
  return server.address().port;
}

/** Returns a connection listener that forwards to `addr`, optionally at a limited rate in each direction. */
export function forwardTo(addr, bytesPerSecond) {
  const [host, port] = addr.split(":");
  return (near) => {
    const far = connect(Number(port), host);
    for (const [from, to] of [
      [near, far],
      [far, near],
    ]) {
      (bytesPerSecond ? from.pipe(throttle(bytesPerSecond)) : from).pipe(to);
      from.on("error", () => {}).on("close", () => to.destroy());
    }
  };
}

export async function slowLink(t, addr, bytesPerSecond) {
  return `127.0.0.1:${await listen(t, createServer(forwardTo(addr, bytesPerSecond)))}`;
}

/** Accepts TCP at once, but serves a new connection only after `delay` milliseconds, like a node with a backlog. */
export async function slowHandshakes(t, addr, delay = 0) {
  const proxy = { delay, connections: 0 };
  const server = createServer((near) => {
    proxy.connections++;
    const timer = setTimeout(forwardTo(addr), proxy.delay, near);
    near.on("error", () => {}).on("close", () => clearTimeout(timer));
  });
  return Object.assign(proxy, { addr: `127.0.0.1:${await listen(t, server)}` });
}

function throttle(bytesPerSecond) {
  return new Transform({
    transform(chunk, _, done) {
      setTimeout(() => done(null, chunk), (1_000 * chunk.length) / bytesPerSecond);
    },
  });
}
