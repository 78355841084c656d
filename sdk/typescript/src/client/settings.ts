/** Queue settings as the application writes them. */

import type * as proto from "../generated/proto";
import { parseRate } from "./rate";

/** A rate such as `"100/s"` or `"500/1h"` (units: ms, s, m, h, d), the same with a burst, or a count and a period. */
export type RateLimit = string | { rate: string; burst?: number } | { count: number; period: number; burst?: number };

/** Replaces `groupConcurrency` and `groupRateLimit` for one group. 0 and `{}` mean no limit. */
export interface GroupLimits {
  concurrency?: number;
  rateLimit?: RateLimit | Record<string, never>;
}

export interface QueueSettings extends Omit<proto.QueueSettingsInit, "rateLimit" | "groupRateLimit" | "groups"> {
  /** Limits how often packages of the queue start, over all workers. Retries count. Default: no limit. */
  rateLimit?: RateLimit;
  /** The same for each group separately. Default: no limit. */
  groupRateLimit?: RateLimit;
  /** Limits of single groups, by key. An update replaces all of them, and `updateGroup` changes one. */
  groups?: Readonly<Record<string, GroupLimits>>;
}

/** Settings to change. `null` clears a setting that has no default, such as `maxRun` or `rateLimit`. */
export type QueueChanges = { [K in keyof QueueSettings]: QueueSettings[K] | null };

/** The encoder omits a field that is `null`. */
export function toSettings(settings: QueueChanges): proto.QueueSettingsInit {
  const groups = Object.entries(settings.groups ?? {}).map(([key, limits]) => [key, toGroupLimits(limits)] as const);
  return {
    ...(settings as proto.QueueSettingsInit),
    rateLimit: toRateLimit(settings.rateLimit, "rateLimit"),
    groupRateLimit: toRateLimit(settings.groupRateLimit, "groupRateLimit"),
    groups: settings.groups ? Object.fromEntries(groups) : undefined,
  };
}

export function toGroupLimits(limits: GroupLimits): proto.GroupLimitsInit {
  if (typeof limits !== "object") throw new TypeError("a group's limits must be an object, as in { concurrency: 5 }");
  return { ...limits, rateLimit: toRateLimit(limits.rateLimit as RateLimit | undefined, "rateLimit") };
}

export function toRateLimit(limit: RateLimit | null | undefined, field: string): proto.RateLimitInit | undefined {
  if (limit == null) return undefined;
  if (typeof limit !== "object") return parseRate(limit, field);
  if (!("rate" in limit)) return limit;
  const { rate, ...others } = limit;
  if ("count" in others || "period" in others) throw new TypeError(`set either ${field}.rate, or its count and period`);
  return { ...others, ...parseRate(rate, field) };
}

/** The update mask that names each given setting. */
export function changedPaths({ backoff, ...others }: QueueChanges): string[] {
  const given = (object: object): string[] =>
    Object.entries(object).flatMap(([key, value]) => (value === undefined ? [] : key));
  const paths = [
    ...given(others),
    ...(backoff === null ? ["backoff"] : given(backoff ?? {}).map((key) => `backoff.${key}`)),
  ];
  return paths.map((path) => path.replace(/[A-Z]/g, (letter) => `_${letter.toLowerCase()}`));
}
