/** Converts gRPC statuses to errors. */

import type { StatusObject } from "@grpc/grpc-js";
import { CODES, createError, type ErrorFields, type WharfError } from "../errors";
import { readRpcBadRequest, readRpcErrorInfo, readRpcRetryInfo, readRpcStatus } from "../generated/proto";
import type { RpcStatus } from "../generated/proto";
import { decode } from "./fields";

const UNCERTAIN_CODES = new Set(["DEADLINE_EXCEEDED", "CANCELLED", "UNKNOWN", "INTERNAL", "DATA_LOSS"]);
const NOT_APPLIED = new Set(["NO_LEADER", "OVERLOADED", "SHUTTING_DOWN", "VERSION_TOO_LOW", "WRONG_CLUSTER"]);

/** What grpc-js reports when an HTTP/2 stream or its connection breaks. */
const BROKEN_STREAM = /^(Received RST_STREAM|Call cancelled|Bandwidth exhausted|Write error|No status information)/;

/** Converts the status of one item in a response. Returns undefined for success. */
export function itemError(status: RpcStatus | undefined): WharfError | undefined {
  return status && status.code !== 0 ? createError(fieldsOf(status)) : undefined;
}

/** Converts the status that ended a call. */
export function callError({ code, details, metadata }: StatusObject, addr: string): WharfError {
  const [encoded] = metadata.get("grpc-status-details-bin");
  if (Buffer.isBuffer(encoded)) {
    try {
      return createError(fieldsOf({ code, message: details, details: decode(readRpcStatus, encoded).details }));
    } catch {
      // The details are malformed. The code and message still apply.
    }
  }
  const fields = fieldsOf({ code, message: `${addr}: ${details}`, details: [] });
  return createError(BROKEN_STREAM.test(details) ? { ...fields, code: "UNAVAILABLE", outcomeUnknown: true } : fields);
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
