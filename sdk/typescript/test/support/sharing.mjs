// A worker whose four concurrent jobs share something that the first of them opens. Usage: sharing.mjs QUEUE DRIVER

import { AsyncResource, createHook } from "node:async_hooks";
import { once } from "node:events";
import { createWriteStream } from "node:fs";
import http from "node:http";
import net from "node:net";
import { devNull } from "node:os";
import { createInterface } from "node:readline";
import { Duplex } from "node:stream";
import { setTimeout as sleep } from "node:timers/promises";
import tls from "node:tls";
import { MessageChannel } from "node:worker_threads";
import { jobLogStream, Worker } from "wharf";

const JOBS = 4;
const HOST = "127.0.0.1";
const PSK = { ciphers: "PSK", maxVersion: "TLSv1.2", checkServerIdentity() {} };
const KEY = Buffer.alloc(16, 1);

async function listen(server) {
  await once(server.listen(0, HOST).unref(), "listening");
  return server.address().port;
}

const echo = (socket) => socket.unref().pipe(socket);
const ports = {
  net: await listen(net.createServer(echo)),
  tls: await listen(tls.createServer({ ...PSK, pskCallback: () => KEY }, echo)),
  http: await listen(http.createServer((request, response) => (request.socket.unref(), response.end("row")))),
};

/** Sends a line for each query, and calls its callback when the line comes back. */
function overSocket(socket) {
  const waiting = [];
  createInterface(socket.unref()).on("line", () => waiting.shift()());
  return (callback) => (waiting.push(callback), socket.write("row\n"));
}

/** `start` gets a function that calls the callbacks of all queries so far. */
function flushedBy(start) {
  const waiting = [];
  start(() => waiting.splice(0).forEach((callback) => callback()));
  return (callback) => waiting.push(callback);
}

/** Each opens something, and returns a function that makes a query with a callback. */
const DRIVERS = {
  socket: () => overSocket(net.connect(ports.net, HOST)),
  tls: () => overSocket(tls.connect(ports.tls, HOST, { ...PSK, pskCallback: () => ({ psk: KEY, identity: "a" }) })),
  connecting: () => flushedBy((flush) => net.connect(ports.net, HOST, flush).unref()),
  interval: () => flushedBy((flush) => setInterval(flush, 1).unref()),
  port: () =>
    flushedBy((flush) => {
      const { port1, port2 } = new MessageChannel();
      port1.once("message", flush);
      port2.postMessage("rows");
    }),
  file() {
    const file = createWriteStream(devNull);
    return (callback) => file.write("row", callback);
  },
  agent() {
    const options = { host: HOST, port: ports.http, agent: new http.Agent({ keepAlive: true, maxSockets: 1 }) };
    return (callback) => http.get(options, (response) => response.resume().on("end", callback));
  },
  pool() {
    const send = DRIVERS.socket();
    let free = Promise.resolve();
    return async (callback) => {
      await (free = free.then(() => new Promise(send)));
      callback();
    };
  },
  tracked() {
    createHook({ before() {} }).enable(); // Node.js now reports promises to hooks, as under some tracing libraries
    return DRIVERS.pool();
  },
  nested: () => (callback) => {
    const connection = new Duplex({ read() {}, write() {} });
    let isParsed = false;
    http.createServer(() => (isParsed = true)).emit("connection", connection);
    connection.emit("data", Buffer.from("GET / HTTP/1.1\r\nHost: a\r\n\r\n"));
    if (isParsed) callback();
    else throw new Error("the parser has not called back");
  },
  bound() {
    const send = DRIVERS.socket();
    return (callback) => send(AsyncResource.bind(callback));
  },
};

const [queue, driver] = process.argv.slice(2);
const [started, stream] = [Promise.withResolvers(), jobLogStream()];
let [count, query] = [0];

/** Prints at once, and then from each kind of continuation. */
async function print(text) {
  console.log(text);
  stream.write(`${text} stream\n`);
  for (const defer of [process.nextTick, queueMicrotask, setImmediate, setTimeout]) {
    await new Promise((resolve) => defer(() => resolve(console.log(`${text} ${defer.name}`))));
  }
  await sleep(1);
  console.log(`${text} await`);
}

await new Worker({ concurrency: JOBS })
  .handler(queue, async (pkg) => {
    if (++count === JOBS) started.resolve();
    await started.promise;
    query ??= DRIVERS[driver]();
    await new Promise((resolve) => {
      query(() => {
        pkg.log.info(`${pkg.id} log`);
        resolve(print(`${pkg.id} callback`));
      });
    });
    await print(`${pkg.id} handler`);
  })
  .run();
