/** Keeps the end of one run's log, for a queue with `historyDetails`. */

import { MAX_LOG_BYTES } from "../limits";
import type { CapturedLog } from "../session/protocol";
import type { LogMethod } from "./logger";

const LEVELS: Record<LogMethod, string> = { debug: "DEBUG", info: "INFO", log: "INFO", warn: "WARN", error: "ERROR" };

/** The log of a handler that has logged nothing. */
export const EMPTY_LOG: CapturedLog = { log: new Uint8Array() };

export class LogTail {
  /** One entry for each message, which can contain line breaks. */
  readonly #lines: string[] = [];
  #keptBytes = 0;
  #totalBytes = 0;

  add(method: LogMethod, message: string): void {
    let line = `${new Date().toISOString()} ${LEVELS[method]} ${message}\n`;
    const bytes = Buffer.byteLength(line);
    this.#totalBytes += bytes;
    if (bytes > MAX_LOG_BYTES) line = endOf(line);
    this.#lines.push(line);
    this.#keptBytes += Buffer.byteLength(line);
    while (this.#keptBytes > MAX_LOG_BYTES) this.#keptBytes -= Buffer.byteLength(this.#lines.shift()!);
  }

  captured(): CapturedLog {
    return { log: new TextEncoder().encode(this.#lines.join("")), droppedLogBytes: this.#totalBytes - this.#keptBytes };
  }
}

/** The whole characters within the last `MAX_LOG_BYTES` of a longer line. */
function endOf(line: string): string {
  const bytes = Buffer.from(line.slice(-MAX_LOG_BYTES)).subarray(-MAX_LOG_BYTES);
  const start = bytes.findIndex((byte) => !isContinuation(byte));
  return bytes.toString("utf8", start);
}

function isContinuation(byte: number): boolean {
  return (byte & 0xc0) === 0x80;
}
