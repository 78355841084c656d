/** Converts gRPC statuses to errors. */

import type { IncomingHttpHeaders } from "node:http2";
import { unescape } from "node:querystring";
import { CODES, createError, type Code, type ErrorFields, type WharfError } from "../errors";
import { readRpcBadRequest, readRpcErrorInfo, readRpcRetryInfo, readRpcStatus } from "../generated/proto";
import type { RpcStatus } from "../generated/proto";
import { decode } from "./fields";

const UNCERTAIN_CODES = new Set(["DEADLINE_EXCEEDED", "CANCELLED", "UNKNOWN", "INTERNAL", "DATA_LOSS"]);
const NOT_APPLIED = new Set(["NO_LEADER", "OVERLOADED", "SHUTTING_DOWN", "VERSION_TOO_LOW", "WRONG_CLUSTER"]);

/** gRPC's mapping for a response without a gRPC status, such as a proxy's error page. */
const BY_HTTP_STATUS: Record<string, Code> = {
  400: "INTERNAL",
  401: "UNAUTHENTICATED",
  403: "PERMISSION_DENIED",
  404: "UNIMPLEMENTED",
  429: "UNAVAILABLE",
  502: "UNAVAILABLE",
  503: "UNAVAILABLE",
  504: "UNAVAILABLE",
};

/** The headers or trailers of a call. */
export type Metadata = IncomingHttpHeaders;

/** Converts the status of one item in a response. Returns undefined for success. */
export function itemError(status: RpcStatus | undefined): WharfError | undefined {
  return status && status.code !== 0 ? createError(fieldsOf(status)) : undefined;
}

/** Converts the status that ended a call. Returns undefined for success. */
export function callError(trailers: Metadata, addr: string): WharfError | undefined {
  const { "grpc-status": status, "grpc-message": text = "", "grpc-status-details-bin": encoded } = trailers;
  const http = String(trailers[":status"] ?? 200);
  if (!status && http === "413") {
    const message = `${addr}: a proxy returned HTTP 413; raise its limit on the size of a request`;
    return createError({ code: "INVALID_ARGUMENT", reason: "MESSAGE_TOO_LARGE", message });
  }
  const code = status ? Number(status) : CODES.indexOf(BY_HTTP_STATUS[http] ?? "UNKNOWN");
  if (code === 0) return undefined;
  const message = status ? unescape(String(text)) : `HTTP status ${http} without a gRPC status`;
  if (typeof encoded === "string") {
    try {
      const { details } = decode(readRpcStatus, Buffer.from(encoded, "base64"));
      return createError(fieldsOf({ code, message, details }));
    } catch {
      // The details are malformed. The code and message still apply.
    }
  }
  return createError(fieldsOf({ code, message: `${addr}: ${message || CODES[code]}`, details: [] }));
}

function fieldsOf(status: RpcStatus): ErrorFields {
  const code = CODES[status.code] ?? "UNKNOWN";
  const fields: ErrorFields = { code, reason: "", message: status.message || code };
  for (const { type_url: type, value } of status.details) {
    if (type.endsWith("/google.rpc.ErrorInfo")) Object.assign(fields, decode(readRpcErrorInfo, value));
    if (type.endsWith("/google.rpc.RetryInfo")) fields.retryAfter = decode(readRpcRetryInfo, value).retryDelay;
    if (type.endsWith("/google.rpc.BadRequest")) fields.violations = decode(readRpcBadRequest, value).fieldViolations;
  }
  for (const { field, description } of fields.violations ?? []) {
    if (!fields.message.includes(description)) fields.message += `; ${field}: ${description}`;
  }
  fields.outcomeUnknown = UNCERTAIN_CODES.has(code) || (code === "UNAVAILABLE" && !NOT_APPLIED.has(fields.reason));
  return fields;
}
