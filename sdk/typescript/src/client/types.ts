/** What the client's methods take and return, apart from packages. */

import type { ConnectionOptions } from "../config";
import { decodeContent } from "../content";
import type * as proto from "../generated/proto";
import { required, type Package, type Payload } from "../package";
import type { CallOptions } from "../transport/unary";

export interface ClientOptions extends ConnectionOptions {
  /** Milliseconds for a call and its retries. Default: 30,000. */
  timeout?: number;
}

/** The fields of a request, except those that the method takes as arguments or manages itself. */
export type Options<Request, Taken extends string = never> = Omit<Request, Taken | "pageToken"> & CallOptions;

export interface Queue extends proto.Queue {
  settings: proto.QueueSettings;
  stats: proto.QueueStats;
}

/** Settings to change. `null` clears a setting that has no default, such as `maxRun`. */
export type QueueChanges = { [K in keyof proto.QueueSettingsInit]: proto.QueueSettingsInit[K] | null };

/** A change of a package's state. */
export interface PackageEvent extends proto.Event {
  package: Package;
}

/** A package that was published under a subject. */
export interface Message extends Payload, Pick<proto.Package, "id" | "kind" | "payload" | "contentType" | "labels"> {
  subject: string;
}

export interface Attribute extends proto.Attribute {
  /** The value by its content type: parsed JSON, a string or a Buffer. */
  decode<T = unknown>(): T;
}

export interface AttributeEvent extends proto.AttributeEvent {
  attribute: Attribute;
}

class StoredAttribute {
  decode<T>(this: Attribute): T {
    return decodeContent(this.value, this.contentType) as T;
  }
}

export function toAttribute(message: proto.Attribute | undefined): Attribute {
  return Object.assign(new StoredAttribute(), required(message, "attribute"));
}

export function toQueue({ queue }: { queue?: proto.Queue }): Queue {
  return required(queue, "queue") as Queue;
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
