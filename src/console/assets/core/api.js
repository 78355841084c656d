// Calls RPCs through the HTTP API of the node that served the console.

/** @import { Responses } from "./types.js" */

const TOKEN_KEY = `wharf.token:${location.pathname}`;
const TIMEOUT_SECONDS = 10;
/** Extra time for the node to report its own deadline before the browser gives up. */
const GRACE_SECONDS = 2;

export class ApiError extends Error {
  /**
   * @param {number} status HTTP status, or 0 if the node did not answer.
   * @param {string} reason
   * @param {string} message
   * @param {{ field: string, description: string }[]} [fields] The invalid fields of the request.
   */
  constructor(status, reason, message, fields = []) {
    super(message);
    this.status = status;
    this.reason = reason;
    this.fields = fields;
  }

  /** Whether the request may have been applied, in whole or in part. */
  get isOutcomeUnknown() {
    return [0, 504].includes(this.status) || this.reason === "OUTCOME_UNKNOWN";
  }

  /** Whether the same request can succeed later. */
  get isTemporary() {
    return this.status === 0 || this.status === 429 || this.status >= 500;
  }
}

/** The token of this tab, or an empty string. */
export function storedToken() {
  return sessionStorage.getItem(TOKEN_KEY) ?? "";
}

/**
 * The node's refusal of this tab's token. That token is not sent again, because each attempt is a denial in the audit log.
 * @type {{ token: string, error: ApiError } | undefined}
 */
let rejected;

/** @param {string} token */
export function storeToken(token) {
  rejected = undefined;
  if (token) sessionStorage.setItem(TOKEN_KEY, token);
  else sessionStorage.removeItem(TOKEN_KEY);
}

/**
 * @template {keyof Responses} M
 * @param {M} method
 * @param {object} request
 * @param {{ signal?: AbortSignal, timeout?: number, token?: string }} [options] `timeout` is in seconds, and
 *   `token` is one to try instead of this tab's.
 * @returns {Promise<Responses[M]>}
 */
export async function call(method, request, { signal, timeout = TIMEOUT_SECONDS, token: candidate } = {}) {
  const token = candidate ?? storedToken();
  if (candidate === undefined && rejected?.token === token) throw rejected.error;
  const headers = new Headers({ "Content-Type": "application/json", "Request-Timeout": `${timeout}s` });
  // `Authorization` is left to the browser, which needs it for a reverse proxy's basic authentication.
  if (token) headers.set("Wharf-Token", token);
  const deadline = AbortSignal.timeout((timeout + GRACE_SECONDS) * 1000);
  let response, body;
  try {
    response = await fetch(`wharf.v1.${method}`, {
      method: "POST",
      headers,
      body: JSON.stringify(request),
      signal: signal ? AbortSignal.any([signal, deadline]) : deadline,
    });
    body = await response.json();
  } catch {
    if (response && [401, 403].includes(response.status)) {
      const refusal = `A proxy in front of the node refused the request (HTTP ${response.status}).`;
      throw new ApiError(502, "PROXY_REFUSED", `${refusal} Reload the page to sign in to the proxy.`);
    }
    // A reverse proxy reports a dead node with an error page of its own.
    const detail = response?.ok === false ? ` (HTTP ${response.status})` : "";
    throw new ApiError(0, "UNREACHABLE", `The node did not answer${detail}.`);
  }
  if (response.ok) return body;
  const fallback =
    response.status === 501
      ? "The leader runs an older release without this feature. Finish the upgrade first."
      : `HTTP ${response.status}`;
  const error = new ApiError(response.status, body?.reason ?? "", body?.message || fallback, body?.fields);
  if (error.status === 401 && token === storedToken()) rejected = { token, error };
  throw error;
}

/** @param {unknown} error */
export function messageOf(error) {
  return error instanceof Error ? error.message : String(error);
}
