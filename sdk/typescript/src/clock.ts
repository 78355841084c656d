/** The real timers and clock, captured at load time so that a test's fake timers do not stop the SDK. */

import { performance as nodePerformance } from "node:perf_hooks";
import * as timers from "node:timers";

export const { setTimeout, clearTimeout, setInterval, clearInterval, setImmediate } = timers;

const { queueMicrotask } = globalThis;
const nextTick = process.nextTick.bind(process);

export const performance = { now: nodePerformance.now.bind(nodePerformance), timeOrigin: nodePerformance.timeOrigin };

/** Does not keep the process alive. */
export function sleep(ms: number): Promise<void> {
  return new Promise((resolve) => setTimeout(resolve, ms).unref());
}

/** Calls back as soon as the microtask queue is empty, before any timer or I/O. */
export function afterMicrotasks(callback: () => void): void {
  queueMicrotask(() => nextTick(callback));
}

/** Resolves after all promise callbacks that are due. */
export function nextTurn(): Promise<void> {
  return new Promise((resolve) => setImmediate(resolve));
}
