/** Resolves connection options and the environment into settings. */

import { readFileSync } from "node:fs";
import { isIPv4 } from "node:net";
import { resolve } from "node:path";
import { clientError } from "./errors";

const DEFAULT_PORT = 7411;
const MAX_ADDRESSES = 64;
const ADDRESS = /^(\[[\da-f:.]+\]|[\w.-]+)(?::(\d{1,5}))?$/i;

/**
 * How to reach the cluster. Each option defaults to the environment variable that it names. Files are read again when
 * they change.
 */
export interface ConnectionOptions {
  /** Node addresses as `host:port`, in an array or separated by commas. `WHARF_ADDR`, or `127.0.0.1:7411`. */
  addr?: string | readonly string[];
  /** Bearer token. `WHARF_TOKEN`. */
  token?: string;
  /** File that holds the token. `WHARF_TOKEN_FILE`. */
  tokenFile?: string;
  /** CA certificates, as the path of a PEM file or its bytes. Enables TLS. `WHARF_CA`. */
  ca?: string | Uint8Array;
  /** Client certificate, as the path of a PEM file or its bytes. Enables TLS. `WHARF_CERT`. */
  cert?: string | Uint8Array;
  /** Private key of `cert`. `WHARF_KEY`. */
  key?: string | Uint8Array;
  /** Use TLS even without `ca`, `cert` or an `https://` address. `WHARF_TLS`. */
  tls?: boolean;
  /** Allow the token on plaintext connections beyond loopback. `WHARF_INSECURE_TOKEN`. */
  insecureToken?: boolean;
  /** Connect to the leader's advertised address to save a hop. Default: true. */
  followLeader?: boolean;
  /** Milliseconds without any bytes from a node after which the SDK tries another. Default: 3,000. */
  silenceTimeout?: number;
}

/** PEM text, and the option and file that it came from. */
export interface Pem {
  text: string;
  option: string;
  file?: string;
}

/** Validated settings. They are plain data, so that they can be sent to a thread. */
export interface Config {
  addrs: string[];
  token?: string;
  tokenFile?: string;
  tls?: { ca?: Pem; cert?: Pem; key?: Pem };
  insecureToken: boolean;
  followLeader: boolean;
  silenceTimeout: number;
}

export function resolveConfig(
  options: ConnectionOptions,
  env: Record<string, string | undefined> = process.env,
): Config {
  const entries = addressList(options.addr, env.WHARF_ADDR, "127.0.0.1");
  if (entries.length > MAX_ADDRESSES) throw clientError(`${entries.length} addresses; the limit is ${MAX_ADDRESSES}`);
  const ca = pem(options.ca, "ca", env.WHARF_CA);
  const cert = pem(options.cert, "cert", env.WHARF_CERT);
  const key = pem(options.key, "key", env.WHARF_KEY);
  if (!cert !== !key) throw clientError("set both cert (WHARF_CERT) and key (WHARF_KEY), or neither");
  const secure =
    ca || cert || entries.some((entry) => /^https:/i.test(entry)) || (options.tls ?? flag(env, "WHARF_TLS"));
  const explicit = options.token || options.tokenFile;
  const tokenFile = (explicit ? options.tokenFile : env.WHARF_TOKEN_FILE) || undefined;
  const token = tokenFile ? readToken(tokenFile) : (explicit ? options.token : env.WHARF_TOKEN)?.trim() || undefined;
  const config: Config = {
    addrs: [...new Set(entries.map(parseAddress))],
    token: token && checkToken(token, explicit ? "token" : "WHARF_TOKEN"),
    tokenFile: tokenFile && resolve(tokenFile),
    tls: secure ? { ca, cert, key } : undefined,
    insecureToken: options.insecureToken ?? flag(env, "WHARF_INSECURE_TOKEN"),
    followLeader: options.followLeader ?? true,
    silenceTimeout: positive(options.silenceTimeout ?? 3_000, "silenceTimeout"),
  };
  const exposed = config.addrs.find((addr) => exposesToken(config, addr));
  if (exposed) {
    const remedy = "use TLS, or set insecureToken (WHARF_INSECURE_TOKEN=true)";
    throw clientError(`the token would be sent to ${exposed} in plaintext; ${remedy}`);
  }
  return config;
}

/** True if a request to `addr` would send the token unencrypted beyond this host, without permission. */
export function exposesToken(config: Config, addr: string): boolean {
  if (config.tls || config.insecureToken || !(config.token || config.tokenFile)) return false;
  const host = hostOf(addr).toLowerCase();
  return !(host === "localhost" || host === "::1" || (isIPv4(host) && host.startsWith("127.")));
}

export function hostOf(addr: string): string {
  return addr.slice(0, addr.lastIndexOf(":")).replace(/^\[|\]$/g, "");
}

export function isAddress(addr: string): boolean {
  return ADDRESS.exec(addr)?.[2] !== undefined && URL.canParse(`http://${addr}`);
}

export function readToken(file: string): string {
  return checkToken(read(file, "tokenFile (WHARF_TOKEN_FILE)").trim(), `the token in ${file}`);
}

export function positive(value: number, option: string): number {
  if (typeof value === "number" && value > 0) return value;
  throw clientError(`${option} must be a positive number of milliseconds, not ${value}`);
}

function checkToken(token: string, source: string): string {
  if (!/^[!-~]+$/.test(token)) throw clientError(`${source} must be printable ASCII without spaces, and not empty`);
  return token;
}

/** The entries of the first source that has any. */
function addressList(...sources: ConnectionOptions["addr"][]): string[] {
  const lists = sources.map((source) =>
    String(source ?? "")
      .split(",")
      .map((entry) => entry.trim())
      .filter(Boolean),
  );
  return lists.find((list) => list.length > 0) ?? [];
}

function parseAddress(entry: string): string {
  const [, host, port = DEFAULT_PORT] = ADDRESS.exec(entry.replace(/^https?:\/\//i, "").replace(/\/+$/, "")) ?? [];
  if (!host || Number(port) < 1 || !isAddress(`${host}:${port}`))
    throw clientError(`invalid address \`${entry}\`: use host:port`);
  return `${host}:${Number(port)}`;
}

function flag(env: Record<string, string | undefined>, name: string): boolean {
  const value = env[name]?.trim().toLowerCase() ?? "";
  if (["true", "1", "yes", "on"].includes(value)) return true;
  if (["false", "0", "no", "off", ""].includes(value)) return false;
  throw clientError(`${name} must be true or false, not \`${value}\``);
}

function pem(option: string | Uint8Array | undefined, name: string, fromEnv: string | undefined): Pem | undefined {
  const source = option || fromEnv;
  return source ? readPem(source, option ? name : `WHARF_${name.toUpperCase()}`) : undefined;
}

export function readPem(source: string | Uint8Array, option: string): Pem {
  // PEM text in place of a path is accepted too: an error about the path would print a private key.
  const isPath = typeof source === "string" && !source.includes("-----BEGIN ");
  const text = isPath ? read(source, option) : Buffer.from(source).toString();
  if (!text.includes("-----BEGIN ")) throw clientError(`${option}${isPath ? ` (${source})` : ""} is not in PEM format`);
  return { text: text.replace(/\r\n?/g, "\n"), option, file: isPath ? resolve(source) : undefined };
}

function read(file: string, option: string): string {
  try {
    return readFileSync(file, "utf8");
  } catch (error) {
    throw clientError(`cannot read ${option}: ${(error as Error).message}`);
  }
}
