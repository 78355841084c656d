// What only this SDK does with refused submits, against a scripted node. tests/conformance/test_bulk.py has the rest.

import assert from "node:assert/strict";
import { test } from "node:test";
import { promisify } from "node:util";
import grpc from "@grpc/grpc-js";
import { Client } from "wharf";
import { performance } from "../dist/clock.js";
import * as proto from "../dist/generated/proto.js";
import { BATCH_BYTES } from "../dist/limits.js";
import { decode, encode } from "../dist/wire/fields.js";
import { freePort, until } from "./support/cluster.mjs";
import { STALL_MS } from "./support/stall.mjs";

const [LATENCY_MS, HOUR] = [30, 3_600_000];
const CODES = { NO_LEADER: 14, OUTCOME_UNKNOWN: 14, OVERLOADED: 8 };
/** A package that fills a request. */
const large = (id, options) => ({ queue: "jobs", id, payload: Buffer.alloc(BATCH_BYTES / 2), ...options });
/** Each must follow the one before it. */
const CHAIN = [
  large("a"),
  large("b", { after: ["a"], group: "g" }),
  large("c", { queue: "default/jobs", group: "g", uniqueKey: "u" }),
  large("d", { uniqueKey: "u" }),
];

function refusal(reason) {
  const details = [
    { type_url: "/google.rpc.ErrorInfo", value: encode(proto.writeRpcErrorInfo, { reason }) },
    { type_url: "/google.rpc.RetryInfo", value: encode(proto.writeRpcRetryInfo, { retryDelay: 1 }) },
  ];
  return { code: CODES[reason], details };
}

/** Starts a node that refuses each id in `times` that many times, and every unary submit. */
async function scripted(t, reason, times, onUnary = () => {}) {
  const accepted = new Set();
  const server = new grpc.Server();
  const handle = (call) =>
    call.on("data", ({ seq, packages: [{ queue, id }] }) => {
      const error = times[id]-- > 0 ? refusal(reason) : undefined;
      if (!error) accepted.add(id);
      setTimeout(() => call.write({ seq, results: [{ queue, id, error }] }), LATENCY_MS);
    });
  const write = (response) => encode(proto.writeSubmitStreamResponse, response);
  const read = (bytes) => decode(proto.readSubmitStreamRequest, bytes);
  server.register("/wharf.v1.PackageService/SubmitStream", handle, write, read, "bidi");
  const refuse = (_, respond) => {
    const metadata = new grpc.Metadata();
    metadata.set("grpc-status-details-bin", encode(proto.writeRpcStatus, refusal(reason)));
    onUnary();
    respond({ code: CODES[reason], metadata });
  };
  for (const method of ["Submit", "CallPackage"])
    server.register(`/wharf.v1.PackageService/${method}`, refuse, Buffer.from, Buffer.from, "unary");
  const port = await promisify(server.bindAsync).call(server, "127.0.0.1:0", grpc.ServerCredentials.createInsecure());
  const client = new Client({ addr: `127.0.0.1:${port}` });
  t.after(() => {
    client.close();
    server.forceShutdown();
  });
  return { client, accepted, addr: `127.0.0.1:${port}` };
}

const outcome = (result) => (result.outcomeUnknown ? "unknown" : (result.reason ?? "ok"));
const submit = (client, { queue, payload, ...options }) => client.submit(queue, payload, options).then(outcome, outcome);

for (const reason of ["OVERLOADED", "NO_LEADER", "OUTCOME_UNKNOWN"]) {
  test(`only unrelated packages overtake one that is retried after ${reason}`, async (t) => {
    const refusals = { a: Infinity, b: 2, c: 1 };
    const { client, accepted } = await scripted(t, reason, refusals);
    const submitted = client.submitMany([...CHAIN, large("x", { group: "other" })]);
    await Promise.race([submitted, until(() => accepted.has("x"))]);
    refusals.a = 1;
    await submitted;
    assert.equal([...accepted].join(""), "xabcd");
  });
}

test("a timeout fails the concurrent submits that must follow", async (t) => {
  const { client } = await scripted(t, "OUTCOME_UNKNOWN", { a: Infinity });
  const results = [{ ...CHAIN[0], timeout: STALL_MS }, ...CHAIN.slice(1)].map((pkg) => submit(client, pkg));
  assert.deepEqual(await Promise.all(results), ["unknown", "CLIENT", "CLIENT", "CLIENT"]);
  assert.equal(await submit(client, CHAIN[3]), "ok");
});

test("the deadline of a unary call reports the last refusal, even if another node is unreachable", async (t) => {
  const [now, skipped] = [performance.now, { ms: 0 }];
  t.mock.method(performance, "now", () => now() + skipped.ms);
  for (const reason of ["OVERLOADED", "NO_LEADER"]) {
    const { addr } = await scripted(t, reason, {}, () => (skipped.ms += 0.15 * HOUR));
    const client = new Client({ addr: [addr, `127.0.0.1:${await freePort()}`], timeout: HOUR });
    assert.equal(await client.call("jobs").catch(outcome), reason);
    assert.equal(await client.submitMany([{ queue: "jobs" }], { atomic: true }).catch(outcome), reason);
  }
});
