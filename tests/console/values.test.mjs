// The console's parsers, against the table of values that the command line and the SDKs also pass.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";

const read = (path) => readFileSync(new URL(path, import.meta.url), "utf8");
const table = JSON.parse(read("../fixtures/typed-values.json"));
// The console has no package.json, so Node would not load the file itself as a module.
const source = encodeURIComponent(read("../../src/console/assets/core/values.js"));
const { parseDuration, parseRate, parseSize } = await import(`data:text/javascript,${source}`);
const ms = (duration) => Math.round(1000 * parseFloat(duration));

for (const [name, parse, toRow] of [
  ["durations", parseDuration, (duration) => ({ ms: ms(duration) })],
  ["sizes", parseSize, (bytes) => ({ bytes })],
  ["rates", parseRate, ({ count, period }) => ({ count, period_ms: ms(period) })],
]) {
  test(`${name} are read as on the command line`, () => {
    assert.ok(table[name].length > 0);
    for (const { text, refused, ...expected } of table[name]) {
      if (refused) assert.throws(() => parse(text, "Field"), /^Error: Field: /, text);
      else assert.deepEqual(toRow(parse(text, "Field")), expected, text);
    }
  });
}
