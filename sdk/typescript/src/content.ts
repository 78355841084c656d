/** Converts between values and bytes with a content type, in the same way as the other SDKs. */

import { isAnyArrayBuffer, isBoxedPrimitive } from "node:util/types";
import { asBuffer, EMPTY } from "./wire/fields";

export interface Content {
  /** A string stands for its UTF-8 bytes. */
  data: string | Uint8Array;
  contentType: string;
}

/** Receives the reason why a part of a value cannot be stored. If it returns, that part is omitted. */
export type OnLoss = (problem: string) => void;

export function rejectLoss(problem: string): never {
  throw new TypeError(problem);
}

/** Bytes stay as they are, a string becomes text, `undefined` becomes empty, and any other value becomes JSON. */
export function encodeContent(value: unknown): Content {
  return encodeLossy(value, rejectLoss);
}

export function encodeLossy(value: unknown, onLoss: OnLoss): Content {
  if (value === undefined) return { data: EMPTY, contentType: "" };
  if (typeof value === "string") return { data: value, contentType: "text/plain; charset=utf-8" };
  if (isAnyArrayBuffer(value)) return { data: new Uint8Array(value), contentType: "" };
  if (ArrayBuffer.isView(value)) {
    return { data: new Uint8Array(value.buffer, value.byteOffset, value.byteLength), contentType: "" };
  }
  let json = JSON.stringify(value) as string | undefined;
  if (json === undefined) throw new TypeError(`a value of type ${typeof value} cannot be converted to JSON`);
  // A replacer is slow.
  if (json.includes("{}")) json = JSON.stringify(value, (key, part) => omitHiddenContent(key, part, onLoss));
  return json === undefined ? encodeContent(undefined) : { data: json, contentType: "application/json" };
}

/** `JSON.stringify` writes promises, collections and binary objects as `{}`. */
function omitHiddenContent(key: string, value: unknown, onLoss: OnLoss): unknown {
  if (typeof value !== "object" || value === null || Array.isArray(value) || isBoxedPrimitive(value)) return value;
  const isPromise = typeof (value as Partial<Promise<unknown>>).then === "function";
  const isContainer =
    Symbol.iterator in value || Symbol.asyncIterator in value || "byteLength" in value || value instanceof Blob;
  if (!(isPromise || isContainer) || Object.keys(value).length > 0) return value;
  const type = Object.prototype.toString.call(value).slice(8, -1);
  const remedy = isPromise ? "await it" : "convert it to an array, a plain object or a string";
  onLoss(`the ${type}${key && ` in \`${key}\``} cannot be converted to JSON; ${remedy}`);
  return undefined;
}

export function toBytes(data: string | Uint8Array): Buffer {
  return typeof data === "string" ? Buffer.from(data) : asBuffer(data);
}

/** JSON is parsed, text becomes a string, and anything else stays a Buffer. Empty untyped content is `undefined`. */
export function decodeContent(bytes: Buffer, contentType: string): unknown {
  if (/^\s*[^;]*[/+]json\s*(;|$)/i.test(contentType))
    return bytes.length > 0 ? parseJson(bytes.toString()) : undefined;
  if (/^\s*text\//i.test(contentType)) {
    const charset = /;\s*charset="?([\w-]+)/i.exec(contentType)?.[1]?.toLowerCase() ?? "utf-8";
    return charset === "utf-8" ? bytes.toString() : new TextDecoder(charset).decode(bytes);
  }
  return bytes.length === 0 && contentType === "" ? undefined : bytes;
}

export const ROUNDED = "an integer is too large for a JavaScript number; pass it as a string";
let hasWarnedOfRounding = false;

function parseJson(json: string): unknown {
  if (!hasWarnedOfRounding && isRounded(json)) {
    hasWarnedOfRounding = true;
    process.emitWarning(`a result or payload was rounded: ${ROUNDED}`, "WharfWarning");
  }
  return JSON.parse(json);
}

/**
 * Whether `JSON.parse` rounds an integer, such as a 64-bit id from another language. It scans the text, because a
 * reviver cannot see the source before Node 21.
 */
export function isRounded(json: string): boolean {
  if (!/(?<![\d.])\d{16}/.test(json)) return false;
  let inString = false;
  for (const [token] of json.matchAll(/\\.|"|\d[\d.eE+-]*/g)) {
    if (token === '"') inString = !inString;
    if (inString || !/^\d{16,}$/.test(token)) continue;
    const parsed = Number(token);
    // JavaScript writes its own large numbers with the fewest digits that restore them.
    if (String(parsed) !== token && !(Number.isFinite(parsed) && BigInt(parsed) === BigInt(token))) return true;
  }
  return false;
}
