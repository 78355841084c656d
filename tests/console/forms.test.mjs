// A form changes only what was edited. Each property test makes a random object for every edit, opens its form, makes
// that edit and compares what is saved. CONSOLE_SEED chooses other objects.

import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { after, afterEach, before, test } from "node:test";
import { launchChromium } from "./support/chromium.mjs";
import { TestCluster, base64, until } from "./support/cluster.mjs";
import { Tab } from "./support/console.mjs";

const SEED = process.env.CONSOLE_SEED ?? "1";
const PIECES = ["a", "é", "😀", " ", " ", ",", ", ", "=", '"', '""', "\\", "\\n", "<b>", "\u00a0", "\u2028", "\ufeff"];
const CONTROLS = ["\n", "\r\n", "\r", "\t", "\u001b"];
const BOM = "\ufeff";
/** Midnight on the 1st of a month that is months away, so that no schedule runs by itself during the tests. */
const FAR_CRON = `0 0 1 ${((new Date().getUTCMonth() + 6) % 12) + 1} *`;

let cluster, browser, tab, page;

before(async () => {
  [cluster, browser] = await Promise.all([TestCluster.start(1), launchChromium()]);
  tab = await Tab.open(browser, cluster.url);
  page = tab.page;
  for (const queue of ["replies", "next"]) await cluster.createQueue(queue);
});
afterEach(() => tab.assertNoProblems());
after(() => Promise.all([browser?.close(), cluster?.nodes.close()]));

class Random {
  #draws = 0;

  constructor(seed) {
    this.seed = seed;
  }

  below(limit) {
    return createHash("sha256").update(`${SEED} ${this.seed} ${this.#draws++}`).digest().readUInt32LE() % limit;
  }

  pick(...items) {
    return items[this.below(items.length)];
  }

  several(make, min = 0) {
    return Array.from({ length: min + this.below(4) }, make);
  }

  /** Text that is not empty, and has no control characters. */
  key() {
    return this.several(() => this.pick(...PIECES), 1).join("");
  }

  text() {
    return this.several(() => this.pick(...PIECES, ...CONTROLS), 1).join("");
  }

  map(value) {
    return Object.fromEntries(this.several(() => [this.text(), value()], 2));
  }

  duration() {
    return this.pick("3600.001s", "5400s", "86400s", "86399.500s");
  }

  rate() {
    return { count: 1 + this.below(999), period: this.pick("1s", "1.500s", "7200s"), burst: this.pick(0, 5) };
  }

  payload(shape = this.pick(...Object.keys(PAYLOADS))) {
    return base64(PAYLOADS[shape](this.several(() => `a${this.key()}`, 2)));
  }

  newPackage(shape) {
    return {
      kind: this.text(),
      payload: this.payload(shape),
      contentType: this.text(),
      labels: this.map(() => this.pick("", this.text(), this.text())),
      priority: this.below(10),
      groupKey: this.key(),
      uniqueKey: this.key(),
      maxAttempts: this.pick(undefined, 1, 7),
      ttl: this.pick(undefined, this.duration()),
      replyTo: this.pick("", "replies"),
      forwardTo: this.pick("", "next"),
    };
  }
}

const PAYLOADS = {
  lf: (lines) => lines.join("\n"),
  crlf: (lines) => lines.join("\r\n"),
  bom: (lines) => `${BOM}${lines.join("\r\n")}\r\n`,
  mixed: (lines) => `${lines.join("\r\n")}\n\r`,
  binary: (lines) => Buffer.concat([Buffer.from([255, 0]), Buffer.from(lines.join("\n"))]),
};

// An edit has the label of a field, its new text, and the changes that are expected of it.

const set = (label, text, changes) => ({ label, type: () => text, changes: () => changes });

/** `WFhY` is `XXX` in base64. */
const PAYLOAD_EDITS = Object.keys(PAYLOADS).map((shape) => {
  const isText = !["mixed", "binary"].includes(shape);
  const at = shape === "bom" ? Buffer.byteLength(BOM) : 0;
  return {
    shape,
    label: isText ? "Payload" : "Payload (base64)",
    type: (text) => (isText ? "XXX" : "WFhY") + text,
    changes: ({ payload }) => ({ payload: base64([...Buffer.from(payload, "base64")].toSpliced(at, 0, 88, 88, 88)) }),
  };
});

const PACKAGE_EDITS = [
  ...PAYLOAD_EDITS,
  ...Array(4).fill({
    label: "Labels",
    type: (text) => `${text}\nnew = 1`,
    changes: ({ labels }) => ({ labels: { ...labels, new: "1" } }),
  }),
  set("Kind", "other", { kind: "other" }),
  set("Group", " g ", { groupKey: " g " }),
  set("Priority", "3", { priority: 3 }),
  set("Max attempts", "9", { maxAttempts: 9 }),
  set("Time to live", "2h", { ttl: "7200s" }),
  set("Reply to", "next", { replyTo: "next" }),
];

/** Runs `check` with a name for its object, a generator, the edit, and a function that makes it in the open form. */
function property(form, edits, check) {
  test(`${form} changes only the edited field (CONSOLE_SEED=${SEED})`, async (t) => {
    for (const [index, edit] of edits.entries()) {
      const name = `${form.toLowerCase().replaceAll(" ", "-")}-${index}`;
      async function type() {
        const field = tab.dialog.getByLabel(edit.label, { exact: true });
        await field.fill(edit.type(await field.inputValue()));
      }
      await t.test(`${index}: ${edit.label}`, () => check(name, new Random(name), edit, type));
    }
  });
}

/** What a stored package tells of its submission. */
function submitted(item) {
  const { kind, payload, contentType, labels, priority, groupKey, uniqueKey, maxAttempts, replyTo, forwardTo } = item;
  const ttl = item.expireTime && `${(Date.parse(item.expireTime) - Date.parse(item.createTime)) / 1000}s`;
  return { kind, payload, contentType, labels, priority, groupKey, uniqueKey, maxAttempts, replyTo, forwardTo, ttl };
}

async function submitCopy(queue) {
  const id = await tab.dialog.getByLabel("Id", { exact: true }).inputValue();
  await tab.confirm("Submit");
  await tab.heading(id);
  return cluster.package(queue, id);
}

property("Submit again", PACKAGE_EDITS, async (queue, random, { shape, changes }, type) => {
  await cluster.createQueue(queue);
  await cluster.submit(queue, [{ id: "job", ...random.newPackage(shape) }]);
  const original = submitted(await cluster.package(queue, "job"));
  await cluster.fail(queue, ["broken"]);
  await tab.go(`/queues/${queue}/packages/job`);
  await tab.button("Submit again").click();
  await type();
  assert.deepEqual(submitted(await submitCopy(queue)), { ...original, ...changes(original) });
});

property("Edit and retry", PAYLOAD_EDITS, async (queue, random, { shape, changes }, type) => {
  await cluster.createQueue(queue);
  await cluster.submit(queue, [{ id: "job", ...random.newPackage(shape), ttl: undefined }]);
  const original = submitted(await cluster.package(queue, "job"));
  await cluster.fail(queue, ["broken"]);
  await tab.go(`/queues/${queue}/packages/job`);
  await tab.button("Edit and retry").click();
  await type();
  await tab.confirm("Retry");
  assert.deepEqual(submitted(await cluster.package(queue, "job")), { ...original, ...changes(original) });
});

const SCHEDULE_EDITS = [
  ...PACKAGE_EDITS.map((edit) => ({
    ...edit,
    changes: (schedule) => ({ package: { ...schedule.package, ...edit.changes(schedule.package) } }),
  })),
  { label: "Queue", type: () => "next", changes: (schedule) => ({ package: { ...schedule.package, queue: "next" } }) },
];

property("Edit schedule", SCHEDULE_EDITS, async (name, random, { shape, changes }, type) => {
  const item = { ...random.newPackage(shape), queue: "replies", uniquePerKind: random.pick(true, false) };
  const schedule = {
    name,
    ...random.pick({ cron: FAR_CRON, timeZone: random.pick("", "Asia/Tokyo") }, { every: "31535000.500s" }),
    overlap: random.pick("SKIP", "ALLOW"),
    package: { ...item, ...random.pick({}, { delay: "1.500s" }, { debounce: { delay: "5s" } }) },
  };
  await cluster.change("ScheduleService/CreateSchedule", { schedule });
  if (random.pick(true, false)) await cluster.change("ScheduleService/PauseSchedule", { name });
  const read = async () => ({ ...(await cluster.call("ScheduleService/GetSchedule", { name })).schedule, revision: 0 });
  const original = await read();
  await tab.go(`/schedules/${name}`);
  await tab.button(`Edit ${name}`).click();
  await type();
  await tab.confirm("Save");
  assert.deepEqual(await read(), { ...original, ...changes(original) });
});

const addName = (label, setting) => ({
  label,
  type: (text) => `${text}, new`,
  changes: (settings) => ({ [setting]: { names: [...settings[setting].names, "new"] } }),
});

const SETTING_EDITS = [
  ...Array(3).fill(addName("Allowed kinds", "allowedKinds")),
  addName("Allowed content types", "allowedContentTypes"),
  addName("Required labels", "requiredLabels"),
  ...Array(2).fill({
    label: "Kind concurrency",
    type: (text) => `${text}, new=2`,
    changes: ({ kindConcurrency }) => ({ kindConcurrency: { limits: { ...kindConcurrency.limits, new: 2 } } }),
  }),
  {
    label: "Payload schema",
    type: (text) => text.replace("object", "array"),
    changes: ({ payloadSchema }) => ({ payloadSchema: payloadSchema.replace("object", "array") }),
  },
  set("Max attempts", "77", { maxAttempts: 77 }),
  { label: "Max backoff", type: () => "9d", changes: ({ backoff }) => ({ backoff: { ...backoff, max: "777600s" } }) },
];

property("Edit settings", SETTING_EDITS, async (name, random, { changes }, type) => {
  const names = () => ({ names: [...new Set(random.several(() => random.text(), 2))] });
  await cluster.createQueue(name, {
    lease: random.duration(),
    backoff: { initial: "0.250s", max: random.duration(), multiplier: 1.5 },
    maxBytes: random.pick(undefined, 2e9, 2 ** 30 + 1),
    rateLimit: random.rate(),
    kindConcurrency: { limits: random.map(() => 1 + random.below(9)) },
    groups: { limits: { [random.key()]: { concurrency: 3 } } },
    allowedKinds: { names: [...names().names, ...random.pick([], [""])] },
    allowedContentTypes: names(),
    requiredLabels: names(),
    payloadSchema: ' {\r\n  "type": "object"\r\n}\r\n',
  });
  const inOrder = (settings) => Object.entries(settings).map(([key, value]) => [key, value.names?.toSorted() ?? value]);
  const { settings } = await cluster.queue(name);
  await tab.go(`/queues/${name}`);
  await tab.button("Edit settings").click();
  await type();
  await tab.confirm("Save");
  assert.deepEqual(inOrder((await cluster.queue(name)).settings), inOrder({ ...settings, ...changes(settings) }));
});

const LIMIT_EDITS = [
  set("Concurrency", "12", { concurrency: 12 }),
  set("Rate limit", "3/m", { rateLimit: { count: 3, period: "60s", burst: 0 } }),
];

property("Group limits", LIMIT_EDITS, async (queue, random, { changes }, type) => {
  const [key, limits] = [random.key(), { concurrency: random.below(4), rateLimit: random.rate() }];
  await cluster.createQueue(queue, { groups: { limits: { [key]: limits } } });
  await tab.go(`/queues/${queue}`);
  await page.getByRole("button", { name: /^Limits of group/ }).click();
  await type();
  await tab.confirm("Save");
  assert.deepEqual((await cluster.queue(queue)).settings.groups.limits, { [key]: { ...limits, ...changes() } });
});

for (const [source, settings] of Object.entries({
  queue: {},
  history: { keepFinishedCount: 0, dedupWindow: "0s" },
}))
  test(`the copy of a completed job from the ${source} has all of its options`, async () => {
    const queue = `charges-${source}`;
    // The job's own limit equals the queue's, and must still be copied.
    await cluster.createQueue(queue, { historyDetails: true, maxAttempts: 1, ...settings });
    const options = { maxAttempts: 1, ttl: "3600s", replyTo: "replies", forwardTo: "next" };
    const unique = { uniqueKey: "k", uniquePerKind: true };
    await cluster.submit(queue, [{ id: "job", kind: "a", payload: base64("charge 10"), ...options, ...unique }]);
    const original = submitted(await cluster.package(queue, "job"));
    await cluster.change("WorkerService/CompletePackage", { completion: (await cluster.lease(queue))[0] });
    await until(async () => (await cluster.call("PackageService/ListHistory", { queue })).entries.length > 0);
    await cluster.submit(queue, [{ id: "other", kind: "b", ...unique }]);
    await tab.go(`/queues/${queue}/packages/job`);
    await tab.button("Submit again").click();
    assert.equal(await tab.dialog.getByLabel("Max attempts").inputValue(), "1");
    assert.equal(await tab.dialog.getByLabel("Unique within").inputValue(), "kind");
    assert.equal(await tab.dialog.locator(".notice").count(), 0);
    assert.deepEqual(submitted(await submitCopy(queue)), original);
  });

for (const history of ["FAILURES", "NONE"])
  test(`the copy of a dead letter has the options of its job, with history ${history}`, async () => {
    const [queue, isRecorded] = [`orders-${history}`, history !== "NONE"];
    await cluster.createQueue(`dead-${history}`);
    await cluster.createQueue(queue, { deadLetterQueue: `dead-${history}`, history, keepFinishedCount: 0 });
    const options = { maxAttempts: 2, replyTo: "replies", forwardTo: "next", uniqueKey: "k", uniquePerKind: true };
    await cluster.submit(queue, [{ id: "job", kind: "a", ttl: "3600s", ...options }]);
    const original = submitted(await cluster.package(queue, "job"));
    await cluster.fail(queue, ["broken"]);
    await cluster.submit(queue, [{ id: "other", kind: "b", uniqueKey: "k", uniquePerKind: true }]);
    await tab.go(`/queues/${queue}/packages/job`);
    await tab.see("waits as a dead letter");
    if (isRecorded) await tab.see("Attempt 1 on tester", tab.card("Timeline"));
    await tab.button("Submit again").click();
    if (!isRecorded) await tab.see("does not record its job's time to live", tab.dialog);
    assert.deepEqual(submitted(await submitCopy(queue)), { ...original, ttl: isRecorded ? "3600s" : undefined });
  });

test("what cannot be copied is named, and a held unique key keeps the form open", async () => {
  await cluster.createQueue("joins");
  await cluster.change("BatchService/OpenBatch", { name: "import", callback: { queue: "next" } });
  await cluster.submit("joins", ["part", { id: "join", batch: "import", after: [{ id: "part" }], uniqueKey: "k" }]);
  await tab.go("/queues/joins/packages/join");
  await tab.button("Submit again").click();
  for (const text of ["does not join the batch import", "does not get the results of the job's dependencies"])
    await tab.see(text, tab.dialog);
  await tab.assertPresentable();
  assert.equal(await tab.dialog.getByLabel("Max attempts").inputValue(), "", "the queue's limit is not copied");
  await tab.reject("Submit", "Nothing was submitted: package join already holds the unique key");
  await tab.fill({ "Unique key": "free" });
  assert.equal((await submitCopy("joins")).uniqueKey, "free");
});

test("errors name a field as the form does", async () => {
  async function rejects(button, mistakes) {
    for (const [label, text, problem] of mistakes) {
      const before = await tab.dialog.getByLabel(label, { exact: true }).inputValue();
      await tab.fill({ [label]: text });
      await tab.reject(button, new RegExp(`^${label}: ${problem}`));
      await tab.fill({ [label]: before });
    }
    await tab.button("Back").click();
  }
  await tab.go("/queues/next");
  await tab.button("Edit settings").click();
  await rejects("Save", [
    ["Max attempts", "2.5", "enter a whole number"],
    ["Max attempts", "9999999999", "the number is out of range"],
    ["Max attempts", "0", "must be at least 1"],
    ["Max backoff", "1ms", "must be "],
    ["Rate limit", "9999999999/s", "the number is out of range"],
    ["Allowed kinds", '"a, b', "write .* as a JSON string"],
  ]);
  await tab.button("Submit a package").click();
  await rejects("Submit", [
    ["Priority", "1.5", "enter a whole number"],
    ["Priority", "12", "must be 0 to 9"],
    ["Labels", "a=1\na=2", "a can have only one value"],
    ["Labels", "a", "write a as key=value"],
  ]);
});

test("a count without a limit is shown and entered as such", async () => {
  await tab.go("/queues/next");
  await tab.see("Keep finished countNo limit", tab.card("Settings"));
  const { settings } = await cluster.queue("next");
  for (const [before, text, saved] of [
    ["", "5", "5"],
    ["5", "", settings.keepFinishedCount],
  ]) {
    await tab.button("Edit settings").click();
    assert.equal(await tab.dialog.getByLabel("Keep finished count").inputValue(), before);
    await tab.fill({ "Keep finished count": text });
    await tab.confirm("Save");
    await tab.see(`Keep finished count${text || "No limit"}`, tab.card("Settings"));
    assert.equal((await cluster.queue("next")).settings.keepFinishedCount, saved);
  }
});
