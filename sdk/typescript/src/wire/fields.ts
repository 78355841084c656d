/** Reads and writes single protobuf values for the generated code. Writers throw a TypeError for a wrong value. */

import { Reader, Writer, type Long } from "protobufjs/minimal";

export type { Reader, Writer };
export type Write<T> = (writer: Writer, message: T) => void;
export type Read<T> = (reader: Reader, end: number) => T;

export const EMPTY: Buffer = Buffer.alloc(0);

const FIRST_FIELD_VARINT = 8;
const FIRST_FIELD_DELIMITED = 10;
const SECOND_FIELD_VARINT = 16;

export function encode<T>(write: Write<T>, message: T): Buffer {
  const writer = Writer.create();
  write(writer, message);
  return asBuffer(writer.finish());
}

export function decode<T>(read: Read<T>, bytes: Uint8Array): T {
  return read(Reader.create(asBuffer(bytes)), bytes.length);
}

/** Views the same memory as a Buffer. */
export function asBuffer(bytes: Uint8Array): Buffer {
  return Buffer.isBuffer(bytes) ? bytes : Buffer.from(bytes.buffer, bytes.byteOffset, bytes.length);
}

function invalid(field: string, expected: string, value: unknown): TypeError {
  const actual = typeof value === "number" ? value : typeof value;
  return new TypeError(`${field} must be ${expected}, not ${actual}`);
}

function integer(value: number, field: string, min: number, max: number): number {
  if (Number.isInteger(value) && value >= min && value <= max) return value;
  throw invalid(field, `an integer from ${min} to ${max}`, value);
}

/** Rejects a misspelled option, which would otherwise be ignored. */
export function checkFields(message: object, known: ReadonlySet<string>): void {
  for (const key in message) if (!known.has(key)) throw new TypeError(`unknown option \`${key}\``);
}

export function array<T>(value: readonly T[], field: string): readonly T[] {
  if (!Array.isArray(value)) throw invalid(field, "an array", value);
  return value as readonly T[];
}

export function writeString(writer: Writer, value: string, field: string): void {
  if (typeof value !== "string") throw invalid(field, "a string", value);
  writer.string(value.toWellFormed()); // a lone surrogate would make the whole message undecodable
}

export function writeBytes(writer: Writer, value: Uint8Array, field: string): void {
  if (!ArrayBuffer.isView(value)) throw invalid(field, "a Uint8Array", value);
  writer.bytes(value);
}

export function writeBool(writer: Writer, value: boolean, field: string): void {
  if (typeof value !== "boolean") throw invalid(field, "a boolean", value);
  writer.bool(value);
}

export function writeInt32(writer: Writer, value: number, field: string): void {
  writer.int32(integer(value, field, -(2 ** 31), 2 ** 31 - 1));
}

export function writeUint32(writer: Writer, value: number, field: string): void {
  writer.uint32(integer(value, field, 0, 2 ** 32 - 1));
}

export function writeInt64(writer: Writer, value: number, field: string): void {
  writer.int64(integer(value, field, Number.MIN_SAFE_INTEGER, Number.MAX_SAFE_INTEGER));
}

export function writeUint64(writer: Writer, value: number, field: string): void {
  writer.uint64(integer(value, field, 0, Number.MAX_SAFE_INTEGER));
}

export function writeFixed64(writer: Writer, value: bigint, field: string): void {
  if (typeof value !== "bigint" || value !== BigInt.asUintN(64, value))
    throw invalid(field, "an unsigned 64-bit bigint", value);
  writer.fixed32(Number(BigInt.asUintN(32, value))).fixed32(Number(value >> 32n));
}

export function readFixed64(reader: Reader): bigint {
  return BigInt(reader.fixed32()) | (BigInt(reader.fixed32()) << 32n);
}

export function writeDouble(writer: Writer, value: number, field: string): void {
  if (typeof value !== "number") throw invalid(field, "a number", value);
  writer.double(value);
}

export function writeEnum(writer: Writer, value: string, field: string, names: Record<number, string>): void {
  const entry = Object.entries(names).find(([, name]) => name === value);
  if (!entry) throw new TypeError(`${field} must be one of ${Object.values(names).slice(1).join(", ")}, not ${value}`);
  writer.int32(Number(entry[0]));
}

export function writeDuration(writer: Writer, ms: number, field: string): void {
  if (!Number.isFinite(ms) || ms < 0) throw invalid(field, "a non-negative number of milliseconds", ms);
  writeTime(writer, Math.ceil(ms));
}

export function writeTimestamp(writer: Writer, date: Date, field: string): void {
  const ms = (date as Partial<Date>).getTime?.();
  if (ms === undefined || Number.isNaN(ms)) throw invalid(field, "a valid Date", date);
  writeTime(writer, ms);
}

function writeTime(writer: Writer, ms: number): void {
  const seconds = Math.floor(ms / 1_000);
  writer.fork().uint32(FIRST_FIELD_VARINT).int64(seconds);
  writer.uint32(SECOND_FIELD_VARINT).int32((ms - seconds * 1_000) * 1e6);
  writer.ldelim();
}

export function writeNames(writer: Writer, names: readonly string[], field: string): void {
  writer.fork();
  for (const name of array(names, field)) writeString(writer.uint32(FIRST_FIELD_DELIMITED), name, field);
  writer.ldelim();
}

export function writeMessage<T>(writer: Writer, value: T, field: string, write: Write<T>): void {
  if (typeof value !== "object" || Array.isArray(value)) throw invalid(field, "an object", value);
  write(writer.fork(), value);
  writer.ldelim();
}

/** Writes a message that may be encoded already. */
export function writeEncodable<T>(writer: Writer, value: T | Uint8Array, field: string, write: Write<T>): void {
  if (ArrayBuffer.isView(value)) writer.bytes(value);
  else writeMessage(writer, value, field, write);
}

function toNumber(value: Long | number): number {
  if (typeof value === "number") return value;
  return (value.unsigned ? value.high >>> 0 : value.high) * 2 ** 32 + (value.low >>> 0);
}

export const readString = (reader: Reader): string => reader.string();
export const readBytes = (reader: Reader): Buffer => reader.bytes() as Buffer;
export const readBool = (reader: Reader): boolean => reader.bool();
export const readInt32 = (reader: Reader): number => reader.int32();
export const readUint32 = (reader: Reader): number => reader.uint32();
export const readInt64 = (reader: Reader): number => toNumber(reader.int64());
export const readUint64 = (reader: Reader): number => toNumber(reader.uint64());
export const readDouble = (reader: Reader): number => reader.double();
export const readTimestamp = (reader: Reader): Date => new Date(readDuration(reader));

/** Reads a length prefix and returns the position at which the value ends. */
export function readEnd(reader: Reader): number {
  const length = reader.uint32();
  return reader.pos + length;
}

export function readDuration(reader: Reader): number {
  let ms = 0;
  for (const end = readEnd(reader); reader.pos < end;) {
    const tag = reader.uint32();
    if (tag === FIRST_FIELD_VARINT) ms += readInt64(reader) * 1_000;
    else if (tag === SECOND_FIELD_VARINT) ms += reader.int32() / 1e6;
    else reader.skipType(tag & 7);
  }
  return ms;
}

export function readNames(reader: Reader): string[] {
  const names = [];
  for (const end = readEnd(reader); reader.pos < end;) {
    const tag = reader.uint32();
    if (tag === FIRST_FIELD_DELIMITED) names.push(reader.string());
    else reader.skipType(tag & 7);
  }
  return names;
}

export function readEntry<T>(reader: Reader, map: Record<string, T>, zero: T | undefined, readValue: () => T): void {
  let key = "";
  let value = zero;
  for (const end = readEnd(reader); reader.pos < end;) {
    const tag = reader.uint32();
    if (tag === FIRST_FIELD_DELIMITED) key = reader.string();
    else if (tag >>> 3 === 2) value = readValue();
    else reader.skipType(tag & 7);
  }
  if (value === undefined) return;
  // Assigning to `__proto__` would drop the entry.
  if (key === "__proto__") Object.defineProperty(map, key, { value, enumerable: true, writable: true });
  else map[key] = value;
}
