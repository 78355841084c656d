/** The logger that a handler finds in `Delivery.log`. */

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

/** Receives the arguments of a handler's call. */
export type Output = (method: LogMethod, values: unknown[]) => void;

export function createJobLogger(output: Output): JobLogger {
  const bind =
    (method: LogMethod) =>
    (...values: unknown[]): void => {
      try {
        output(method, values);
      } catch {
        // The application's logger has failed, so there is nowhere to report that.
      }
    };
  return { debug: bind("debug"), info: bind("info"), log: bind("log"), warn: bind("warn"), error: bind("error") };
}

/**
 * Writes to the worker's logger if the application has set one, and otherwise to the console. The values are not
 * formatted, so that the logger can mask their keys.
 */
export function outputTo(logger: Logger | undefined): Output {
  if (!logger) return (method, values) => console[method](...values);
  return (method, values) => {
    const args = values as [string, ...unknown[]];
    if (method === "warn" || method === "error") logger[method](...args);
    else if (method === "debug" && logger.debug) logger.debug(...args);
    else logger.info(...args);
  };
}
