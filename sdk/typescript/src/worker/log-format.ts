/** Formats a handler's arguments for the log of its run. */

import { format, inspect } from "node:util";

/** The frames of one error, without the last, on whose line `format` continues with properties or the next value. */
const FRAMES = /^(?: +at .*\n)+(?=( +)at )/gm;
const MAX_FRAMES = 15;

/** Formats as `console.log` does, but shortens long stacks, which would displace the message and the earlier lines. */
export function formatMessage(values: unknown[]): string {
  return formatValues(values).replace(FRAMES, firstFrames);
}

function firstFrames(text: string, indent: string): string {
  const frames = text.split(/(?<=\n)/);
  if (frames.length <= MAX_FRAMES) return text;
  return `${frames.slice(0, MAX_FRAMES).join("")}${indent}... ${frames.length - MAX_FRAMES} more\n`;
}

/** If a value's conversion throws, the message still shows the other values. */
function formatValues(values: unknown[]): string {
  try {
    return format(...values);
  } catch {
    return values.map(formatValue).join(" ");
  }
}

function formatValue(value: unknown): string {
  try {
    return typeof value === "string" ? value : inspect(value);
  } catch {
    return "[a value that cannot be formatted]";
  }
}
