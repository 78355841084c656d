// Converts payloads between base64 and something that a person can read or type.

const TEXT_PREVIEW_BYTES = 48 * 1024;
const HEX_PREVIEW_BYTES = 512;
const MAX_INDENT = 20;

/** @param {string} base64 */
export function decodeBytes(base64) {
  const binary = atob(base64);
  return new Uint8Array(binary.length).map((_, index) => binary.charCodeAt(index));
}

/** @type {(text: string) => string} Encodes text as UTF-8 in base64. */
export const encodeText = (text) =>
  btoa(Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join(""));

/**
 * Decodes the beginning of a value as indented JSON, text or a hex dump.
 * @param {string} base64
 * @param {number} [maxBytes] A multiple of 3.
 * @returns {{ text: string, format: "JSON" | "text" | "binary", size: number, shown: number }}
 */
export function preview(base64, maxBytes = TEXT_PREVIEW_BYTES) {
  const size = (base64.length / 4) * 3 - (base64.slice(-2).split("=").length - 1);
  const head = decodeBytes(base64.slice(0, (maxBytes / 3) * 4));
  const text = decodeText(head, head.length < size);
  if (text === undefined) {
    const start = head.subarray(0, HEX_PREVIEW_BYTES);
    return { text: hexDump(start), format: "binary", size, shown: start.length };
  }
  const json = indentJson(text);
  return { text: json ?? text, format: json ? "JSON" : "text", size, shown: head.length };
}

/**
 * Returns undefined for binary data.
 * @param {Uint8Array} data
 * @param {boolean} isTruncated Whether the data can end within a character.
 */
export function decodeText(data, isTruncated) {
  try {
    return data.includes(0)
      ? undefined
      : new TextDecoder("utf-8", { fatal: true }).decode(data, { stream: isTruncated });
  } catch {
    return undefined;
  }
}

/**
 * Changes only white space. `JSON.stringify` would round large integers and reorder keys.
 * @param {string} text
 */
function indentJson(text) {
  try {
    JSON.parse(text);
  } catch {
    return undefined;
  }
  let depth = 0;
  const newline = () => `\n${"  ".repeat(Math.min(depth, MAX_INDENT))}`;
  return text.replace(/"(?:[^"\\]|\\.)*"|\{\s*\}|\[\s*\]|[{}[\],:]|\s+/g, (token) => {
    depth += Number(token === "{" || token === "[") - Number(token === "}" || token === "]");
    if (token === "{" || token === "[" || token === ",") return token + newline();
    if (token === "}" || token === "]") return newline() + token;
    return token === ":" ? ": " : token.trim();
  });
}

/** @param {Uint8Array} data */
function hexDump(data) {
  const lines = [];
  for (let offset = 0; offset < data.length; offset += 16) {
    const row = [...data.subarray(offset, offset + 16)];
    const hex = row.map((byte) => byte.toString(16).padStart(2, "0")).join(" ");
    const text = row.map((byte) => (byte >= 32 && byte < 127 ? String.fromCharCode(byte) : ".")).join("");
    lines.push(`${offset.toString(16).padStart(4, "0")}  ${hex.padEnd(47)}  ${text}`);
  }
  return lines.join("\n");
}
