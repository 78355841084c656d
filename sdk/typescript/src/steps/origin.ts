/** Finds out what is creating a promise. V8's promise hooks do not report that, but the top of the stack shows it. */

/** `join` is `Promise.all`, `allSettled`, `any` or `race`. `async` is the start of an async function, or an `await`. */
export type Origin = "join" | "async" | "other";

const JOINS = new Set<unknown>(["all", "allSettled", "any", "race"]);
/** Node's dispatcher of hooks, `then`, and its caller. */
const FRAMES = 3;

/** Call this from `hook`. */
export function originOfPromise(hook: (...args: never[]) => void): Origin {
  const [top, caller] = callers(hook).filter((site) => site.getFileName() !== "node:internal/promise_hooks");
  if (!top) return "other";
  const name = builtInName(top);
  if (name === undefined || name === "next") return "async";
  return JOINS.has(name === "then" && caller ? builtInName(caller) : name) ? "join" : "other";
}

function builtInName(site: NodeJS.CallSite): string | undefined {
  return site.getLineNumber() === null && !site.isAsync() ? (site.getFunctionName() ?? "") : undefined;
}

function callers(callee: (...args: never[]) => void): NodeJS.CallSite[] {
  const prepare: unknown = Reflect.get(Error, "prepareStackTrace");
  const limit = Error.stackTraceLimit;
  const target: { stack?: unknown } = {};
  // An assignment would throw if `Error` is frozen.
  Reflect.set(Error, "prepareStackTrace", (_: Error, sites: NodeJS.CallSite[]) => sites);
  Reflect.set(Error, "stackTraceLimit", FRAMES);
  Error.captureStackTrace(target, callee);
  const { stack } = target;
  Reflect.set(Error, "prepareStackTrace", prepare);
  Reflect.set(Error, "stackTraceLimit", limit);
  return Array.isArray(stack) ? (stack as NodeJS.CallSite[]) : [];
}
