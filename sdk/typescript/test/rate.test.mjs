import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { parseRate } from "../dist/client/rate.js";

test("rates are parsed as in the CLI and the console", () => {
  const { rates, durations } = JSON.parse(
    readFileSync(new URL("../../../tests/fixtures/typed-values.json", import.meta.url)),
  );
  // In a rate, a leading letter starts a bare unit, as in `100/s`.
  const periods = durations.filter(({ text }) => !/^[a-z]/i.test(text));
  const rows = [...rates, ...periods.map(({ text, ms }) => ({ text: `1/${text}`, count: 1, period_ms: ms }))];
  for (const { text, count, period_ms: period } of rows) {
    if (period) assert.deepEqual(parseRate(text, "rateLimit"), { count, period }, text);
    else assert.throws(() => parseRate(text, "rateLimit"), TypeError, text);
  }
});
