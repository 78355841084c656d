/** The logger that a handler finds in `Delivery.log`. */

import { format, inspect } from "node:util";
import type { Logger } from "./runtime";

/** Each method takes the arguments of `console.log`, and never throws. `log` has the level INFO. */
export interface JobLogger {
  debug(this: void, ...values: unknown[]): void;
  info(this: void, ...values: unknown[]): void;
  log(this: void, ...values: unknown[]): void;
  warn(this: void, ...values: unknown[]): void;
  error(this: void, ...values: unknown[]): void;
}

export type LogMethod = keyof JobLogger;

/** Receives a formatted message from a handler. */
export type Output = (method: LogMethod, message: string) => void;

export function createJobLogger(output: Output): JobLogger {
  const bind =
    (method: LogMethod) =>
    (...values: unknown[]): void => {
      try {
        output(method, formatMessage(values));
      } catch {
        // The application's logger has failed, so there is nowhere to report that.
      }
    };
  return { debug: bind("debug"), info: bind("info"), log: bind("log"), warn: bind("warn"), error: bind("error") };
}

/** Writes to the worker's logger if the application has set one, and otherwise to the console. */
export function outputTo(logger: Logger | undefined): Output {
  if (!logger) return (method, message) => console[method](message);
  return (method, message) => {
    if (method === "warn" || method === "error") logger[method](message);
    else if (method === "debug" && logger.debug) logger.debug(message);
    else logger.info(message);
  };
}

/** If a value's conversion throws, the message still shows the other values. */
function formatMessage(values: unknown[]): string {
  try {
    return format(...values);
  } catch {
    return values.map(formatValue).join(" ");
  }
}

function formatValue(value: unknown): string {
  try {
    return typeof value === "string" ? value : inspect(value);
  } catch {
    return "[a value that cannot be formatted]";
  }
}
