// Generates src/generated/proto.ts from proto/: types, encoders, decoders and the table of RPCs.
//
// Messages use JavaScript's own types. A Duration is milliseconds, a Timestamp is a Date, a 64-bit integer is a number,
// a fixed64 (a hash) is a bigint, and an enum value is its name. Message `X` gives the type `X` for what is received
// and `XInit` for what is sent.

import { readdirSync } from "node:fs";
import { join } from "node:path";
import { fileURLToPath } from "node:url";
import protobuf from "protobufjs";
import { update } from "./update.mjs";

const here = fileURLToPath(new URL(".", import.meta.url));
const protos = join(here, "../../../proto");

const VARINT = 0;
const FIXED64 = 1;
const DELIMITED = 2;

/** By protobuf type: its TypeScript types, wire type, default value, and the suffix of its functions in wire/fields.ts. */
const BUILT_IN = {
  string: { type: "string", wire: DELIMITED, zero: '""', codec: "String" },
  bytes: { type: "Buffer", init: "Uint8Array", wire: DELIMITED, zero: "f.EMPTY", codec: "Bytes" },
  bool: { type: "boolean", wire: VARINT, zero: "false", codec: "Bool" },
  int32: { type: "number", wire: VARINT, zero: "0", codec: "Int32" },
  uint32: { type: "number", wire: VARINT, zero: "0", codec: "Uint32" },
  int64: { type: "number", wire: VARINT, zero: "0", codec: "Int64" },
  uint64: { type: "number", wire: VARINT, zero: "0", codec: "Uint64" },
  fixed64: { type: "bigint", wire: FIXED64, zero: "0n", codec: "Fixed64" },
  double: { type: "number", wire: FIXED64, zero: "0", codec: "Double" },
  ".google.protobuf.Duration": { type: "number", wire: DELIMITED, codec: "Duration", note: "In milliseconds." },
  ".google.protobuf.Timestamp": { type: "Date", wire: DELIMITED, codec: "Timestamp" },
  ".wharf.v1.Names": { type: "string[]", init: "readonly string[]", wire: DELIMITED, codec: "Names" },
};

/** Senders may pass this message already encoded, so that it is validated and measured once, outside any batch. */
const PRE_ENCODED = ".wharf.v1.NewPackage";

/** Messages that only give presence to their one map. They appear as that map. */
const MAP_WRAPPERS = new Set([".wharf.v1.KindConcurrency", ".wharf.v1.LimitsByGroup"]);

const root = new protobuf.Root();
root.resolvePath = (_, file) => join(protos, file);
const files = readdirSync(join(protos, "wharf/v1")).filter((file) => file.endsWith(".proto"));
root.loadSync(
  files.sort().map((file) => `wharf/v1/${file}`),
  { alternateCommentMode: true },
);
// The fields of gRPC's standard error details that the SDK reads.
root.define("google.rpc", {
  ErrorInfo: { fields: { reason: { id: 1, type: "string" }, metadata: { id: 3, keyType: "string", type: "string" } } },
  RetryInfo: { fields: { retryDelay: { id: 1, type: "google.protobuf.Duration" } } },
  FieldViolation: { fields: { field: { id: 1, type: "string" }, description: { id: 2, type: "string" } } },
  BadRequest: { fields: { fieldViolations: { id: 1, rule: "repeated", type: "FieldViolation" } } },
});
root.resolveAll();

function* descendants(parent) {
  for (const child of parent.nestedArray ?? []) yield* [child, ...descendants(child)];
}

function nameOf(node) {
  if (node.parent instanceof protobuf.Type) return nameOf(node.parent) + node.name;
  return node.fullName.startsWith(".google.rpc.") ? `Rpc${node.name}` : node.name;
}

function doc(...parts) {
  const text = parts.filter(Boolean).join(" ").replaceAll("*/", "*\\/");
  return text ? `/** ${text.replaceAll("\n", "\n * ")} */\n` : "";
}

/** How one value of a field is typed, read and written. */
function valueOf(field) {
  const resolved = field.resolvedType;
  const label = JSON.stringify(field.name);
  const known = BUILT_IN[resolved?.fullName ?? field.type];
  if (known) {
    const write = (value) => `f.write${known.codec}(w, ${value}, ${label})`;
    return { init: known.type, ...known, read: `f.read${known.codec}(r)`, write };
  }
  if (!resolved) throw new Error(`${field.fullName}: the type ${field.type} is not supported yet`);
  const type = nameOf(resolved);
  if (resolved instanceof protobuf.Enum) {
    const zero = JSON.stringify(resolved.valuesById[0]);
    const write = (value) => `f.writeEnum(w, ${value}, ${label}, ${type}Names)`;
    return { type, init: type, wire: VARINT, zero, read: `${type}Names[r.int32()] ?? ${zero}`, write };
  }
  if (MAP_WRAPPERS.has(resolved.fullName)) {
    return {
      type: `${type}["limits"]`,
      init: `${type}Init["limits"]`,
      wire: DELIMITED,
      read: `read${type}(r, f.readEnd(r)).limits`,
      write: (value) => `f.writeMessage(w, ${value}, ${label}, (w, limits) => write${type}(w, { limits }))`,
    };
  }
  const encoded = resolved.fullName === PRE_ENCODED;
  return {
    type,
    init: encoded ? `${type}Init | Uint8Array` : `${type}Init`,
    wire: DELIMITED,
    read: `read${type}(r, f.readEnd(r))`,
    write: (value) => `f.write${encoded ? "Encodable" : "Message"}(w, ${value}, ${label}, write${type})`,
  };
}

/** The lines that a field contributes to each part of its message. */
function fieldParts(field) {
  const value = valueOf(field);
  const { name } = field;
  const at = `m.${name}`;
  const comment = doc(field.comment, value.note);
  const tag = field.id * 8 + value.wire;
  const delimitedTag = field.id * 8 + DELIMITED;
  if (field.map) {
    if (field.keyType !== "string") throw new Error(`${field.fullName}: only string keys are supported`);
    const valueTag = 2 * 8 + value.wire;
    const zero = value.zero ?? (value.codec ? "undefined" : `read${value.type}(r, 0)`);
    return {
      type: `${comment}${name}: Record<string, ${value.type}>;`,
      init: `${comment}${name}?: Readonly<Record<string, ${value.init}>>;`,
      zero: `${name}: {}`,
      read: `case ${delimitedTag}: f.readEntry(r, ${at}, ${zero}, () => ${value.read}); break;`,
      write: `if (${at} != null) for (const [key, v] of Object.entries(${at})) {
        f.writeString(w.uint32(${delimitedTag}).fork().uint32(10), key, "${name}");
        w.uint32(${valueTag}); ${value.write("v")}; w.ldelim(); }`,
    };
  }
  if (field.repeated) {
    const push = `${at}.push(${value.read});`;
    const packed = `case ${delimitedTag}: for (const stop = f.readEnd(r); r.pos < stop; ) ${push} break;`;
    return {
      type: `${comment}${name}: ${value.type}[];`,
      init: `${comment}${name}?: ReadonlyArray<${value.init}>;`,
      zero: `${name}: []`,
      read: `case ${tag}: ${push} break; ${value.wire === DELIMITED ? "" : packed}`,
      write: `if (${at} != null) for (const v of f.array(${at}, "${name}")) { w.uint32(${tag}); ${value.write("v")}; }`,
    };
  }
  const zero = field.partOf ? undefined : value.zero; // oneof members and `optional` fields have no default
  return {
    type: `${comment}${name}${zero ? "" : "?"}: ${value.type};`,
    init: `${comment}${name}?: ${value.init};`,
    zero: `${name}: ${zero}`,
    read: `case ${tag}: ${at} = ${value.read}; break;`,
    write: `if (${at} != null) { w.uint32(${tag}); ${value.write(at)}; }`,
  };
}

function message(type) {
  const name = nameOf(type);
  const fields = type.fieldsArray.map(fieldParts);
  const all = (part, separator = "\n") => fields.map((field) => field[part]).join(separator);
  const exclusive = type.oneofsArray
    .filter(({ oneof }) => oneof.length > 1)
    .map(({ oneof }) => {
      const count = oneof.map((field) => `Number(m.${field} != null)`).join(" + ");
      return `if (${count} > 1) throw new TypeError("set only one of ${oneof.join(", ")}");\n`;
    });
  return `${doc(type.comment)}export interface ${name} {\n${all("type")}\n}
${doc(type.comment)}export interface ${name}Init {\n${all("init")}\n}
const ${name}Fields = new Set<string>(${JSON.stringify(type.fieldsArray.map((field) => field.name))});
/** @internal */
export function write${name}(w: f.Writer, m: ${name}Init): void {
f.checkFields(m, ${name}Fields);\n${exclusive.join("")}${all("write")}\n}
/** @internal */
export function read${name}(r: f.Reader, end: number): ${name} {
const m: ${name} = { ${all("zero", ", ")} };
while (r.pos < end) { const tag = r.uint32(); switch (tag) {\n${all("read")}\ndefault: r.skipType(tag & 7); } }
return m;
}`;
}

function enumeration(type) {
  const name = nameOf(type);
  const union = Object.keys(type.values)
    .map((value) => JSON.stringify(value))
    .join(" | ");
  return `${doc(type.comment)}export type ${name} = ${union};
const ${name}Names: Record<number, ${name}> = ${JSON.stringify({ ...type.valuesById })};`;
}

function rpcs(methods) {
  const key = (method) => `"${method.parent.name}/${method.name}"`;
  const types = (method) => [nameOf(method.resolvedRequestType), nameOf(method.resolvedResponseType)];
  const signatures = (streaming) =>
    methods
      .filter((method) => Boolean(method.requestStream || method.responseStream) === streaming)
      .map((method) => `${doc(method.comment)}${key(method)}: { request: ${types(method).join("Init; response: ")} };`)
      .join("\n");
  const codecs = methods.map((method) => `${key(method)}: { write: write${types(method).join(", read: read")} },`);
  return `export interface UnaryRpcs {\n${signatures(false)}\n}
export interface StreamingRpcs {\n${signatures(true)}\n}
export type Rpcs = UnaryRpcs & StreamingRpcs;
/** @internal */
export const RPCS: { [M in keyof Rpcs]: { write: f.Write<Rpcs[M]["request"]>; read: f.Read<Rpcs[M]["response"]> } } = {
${codecs.join("\n")}
};`;
}

const nodes = [...descendants(root)].filter((node) => !BUILT_IN[node.fullName]);
const output = [
  '// Generated by scripts/generate.mjs. Do not edit.\nimport * as f from "../wire/fields";',
  ...nodes.filter((node) => node instanceof protobuf.Enum).map(enumeration),
  ...nodes.filter((node) => node instanceof protobuf.Type).map(message),
  rpcs(nodes.filter((node) => node instanceof protobuf.Service).flatMap((service) => service.methodsArray)),
];
update(join(here, "../src/generated/proto.ts"), `${output.join("\n\n")}\n`);
