/** Client and worker for the Wharf job queue. All durations are in milliseconds. */

export type { Packages } from "./client/bulk";
export { Client } from "./client/client";
export type { Feed } from "./client/feed";
export { BatchError, Submitted } from "./client/submitted";
export type {
  Attribute,
  AttributeEvent,
  ClientOptions,
  Message,
  PackageEvent,
  Queue,
  QueueChanges,
} from "./client/types";
export type { ConnectionOptions } from "./config";
export {
  AlreadyExistsError,
  AlreadyFinishedError,
  AttributeNotFoundError,
  DeadlineError,
  FailedPreconditionError,
  IdConflictError,
  InvalidArgumentError,
  LeaseLostError,
  NotFoundError,
  PackageFailedError,
  PackageNotFoundError,
  PermanentError,
  PermissionDeniedError,
  QueueFullError,
  QueueNotFoundError,
  QueueSealedError,
  RedactedError,
  ResourceExhaustedError,
  ResultEvictedError,
  RetryAfterError,
  RevisionCompactedError,
  RevisionMismatchError,
  TlsError,
  TlsRequiredError,
  TokenExpiredError,
  UnauthenticatedError,
  UnavailableError,
  UnroutableError,
  ValidationError,
  WharfError,
} from "./errors";
export type { Code, FailureOptions } from "./errors";
export type {
  Cause,
  Failure,
  GetStatusResponse as Status,
  QueueSettingsInit as QueueSettings,
  QueueStats,
  Route,
  State,
  Worker as WorkerInfo,
} from "./generated/proto";
export type { NewPackage, Package, PackageOptions, Payload } from "./package";
export type { CallOptions } from "./transport/unary";
export { Delivery } from "./worker/delivery";
export type { Handler, HandlerOptions } from "./worker/handlers";
export type { Logger } from "./worker/runtime";
export { Worker, type WorkerOptions } from "./worker/worker";
