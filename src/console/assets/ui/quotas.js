// Loads the quotas, and says what the exhausted ones refuse.

import { ApiError, call } from "../core/api.js";
import { capitalized } from "../core/format.js";
import { SLOW, poll } from "../core/resource.js";
import { status } from "../core/session.js";
import { notice, withCode } from "./widgets.js";

/** @import { Quota } from "../core/types.js" */

const LEADER_TIMEOUT_SECONDS = 2;

export const pollQuotas = () => poll(loadQuotas, { every: SLOW, optional: true });

/**
 * Only the leader knows whether a submit rate is exhausted, so the node's own state is read only if no leader answers.
 * @param {AbortSignal} signal
 */
async function loadQuotas(signal) {
  try {
    if (status.data?.leader !== "0")
      return (await call("QuotaService/ListQuotas", {}, { signal, timeout: LEADER_TIMEOUT_SECONDS })).quotas;
  } catch (error) {
    if (!(error instanceof ApiError && error.isTemporary)) throw error;
  }
  return (await call("QuotaService/ListQuotas", { staleOk: true }, { signal })).quotas;
}

/** @param {Quota[]} [quotas] */
export const quotaNotices = (quotas = []) =>
  quotas
    .filter(({ usage }) => usage.exhausted)
    .map(({ usage }) => notice("warn", capitalized(usage.problem), ["Remedy: ", withCode(usage.remedy)]));
