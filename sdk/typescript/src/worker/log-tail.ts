/** Keeps the end of one run's log, for a queue with `historyDetails`. */

import { MAX_LOG_BYTES } from "../limits";
import type { CapturedLog } from "../session/protocol";
import { formatMessage } from "./log-format";
import type { LogMethod } from "./logger";

/** Debug messages are not kept. */
const LEVELS: Partial<Record<LogMethod, string>> = { info: "INFO", log: "INFO", warn: "WARN", error: "ERROR" };
const NEWLINE = 0x0a;
const ELLIPSIS = Buffer.from("…");
/** How much remains of each end of a line that is too long. That leaves space for the lines around it. */
const KEPT_BYTES = MAX_LOG_BYTES / 4;

export class LogTail {
  #kept: Buffer = Buffer.alloc(0);
  #totalBytes = 0;

  add(method: LogMethod, values: unknown[]): void {
    const level = LEVELS[method];
    if (level) this.write(Buffer.from(`${new Date().toISOString()} ${level} ${formatMessage(values)}\n`));
  }

  /** `bytes` can be part of a line, or several. */
  write(bytes: Uint8Array): void {
    this.#totalBytes += bytes.length;
    this.#kept = endOf(Buffer.concat([this.#kept, bytes]));
  }

  captured(): CapturedLog {
    return { log: new Uint8Array(this.#kept), droppedLogBytes: this.#totalBytes - this.#kept.length };
  }
}

/** The last lines that fit in `MAX_LOG_BYTES`. A line that is longer than that loses its middle. */
function endOf(log: Buffer): Buffer {
  if (log.length <= MAX_LOG_BYTES) return log;
  // Find the line that crosses the limit. Shortening it can free space for earlier lines.
  const end = log.indexOf(NEWLINE, -MAX_LOG_BYTES - 1) + 1 || log.length;
  const start = log.subarray(0, end - 1).lastIndexOf(NEWLINE) + 1;
  const line = log.subarray(start, end);
  if (line.length <= MAX_LOG_BYTES) return Buffer.from(log.subarray(end));
  return endOf(Buffer.concat([log.subarray(0, start), withoutMiddle(line), log.subarray(end)]));
}

function withoutMiddle(line: Buffer): Buffer {
  const head = line.subarray(0, KEPT_BYTES + 1);
  const tail = line.subarray(-KEPT_BYTES);
  return Buffer.concat([
    head.subarray(0, head.findLastIndex(startsCharacter)),
    ELLIPSIS,
    tail.subarray(tail.findIndex(startsCharacter)),
  ]);
}

function startsCharacter(byte: number): boolean {
  return (byte & 0xc0) !== 0x80;
}
