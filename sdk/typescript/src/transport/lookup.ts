/**
 * Tries the addresses of a host name in turn. Node.js moves on only if TCP fails, so it would return forever to a node
 * that accepts connections without serving them.
 */

import { lookup } from "node:dns";
import type { LookupFunction } from "node:net";

/** By `host:port`, the IP address of the connection that closed last. */
const lastClosed = new Map<string, string>();

export function tryLast(addr: string, ip: string): void {
  lastClosed.set(addr, ip);
}

/** For a socket with `autoSelectFamily`, which asks for all addresses. */
export function rotatingLookup(addr: string): LookupFunction {
  return (host, options, done) =>
    lookup(host, { ...options, all: true }, (error, addresses) => {
      if (error) return done(error, []);
      const first = addresses.findIndex(({ address }) => address === lastClosed.get(addr)) + 1;
      done(null, [...addresses.slice(first), ...addresses.slice(0, first)]);
    });
}
