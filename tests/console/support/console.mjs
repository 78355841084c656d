// Drives the console in a browser tab.

import assert from "node:assert/strict";
import { basename } from "node:path";
import axe from "axe-core";
import { rendered } from "./chromium.mjs";
import { FROM_DISK, startProxy } from "./proxy.mjs";

export const TIMEOUT_MS = 120_000;

const SCREENSHOTS = process.env.CONSOLE_SCREENSHOTS;
let layoutChecks = 0;

export class Tab {
  /** Uncaught exceptions, CSP violations, script dialogs, and requests that leave the console's path. */
  problems = [];
  /** The origins of identity providers, which the tab may also call. */
  otherSites = [];

  /** Opens a tab for the console at `url`: a node's own, or a proxy's with `proxied`. */
  static async open(browser, url, { proxied = FROM_DISK, ...options } = {}) {
    const tab = new Tab();
    tab.nodeUrl = url;
    tab.url = proxied ? await startProxy(url) : url;
    const page = (tab.page = await browser.newPage({ viewport: { width: 1366, height: 900 }, ...options }));
    page.setDefaultTimeout(TIMEOUT_MS);
    const isOtherSite = (url) => tab.otherSites.some((site) => url.startsWith(`${site}/`));
    page.on("pageerror", (error) => tab.problems.push(error.stack));
    page.on("dialog", (dialog) => tab.problems.push(`script dialog: ${dialog.message()}`) && dialog.dismiss());
    page.on("console", (message) => {
      // The browser also logs every error status of the API, and some are expected.
      const { url } = message.location();
      const isCall =
        message.text().startsWith("Failed to load resource") && (url.includes("wharf.v1.") || isOtherSite(url));
      if (message.type() === "error" && !isCall) tab.problems.push(`${message.text()} ${url}`);
    });
    page.on("request", (request) => {
      const url = request.url();
      if (/^https?:/.test(url) && !url.startsWith(tab.url) && !isOtherSite(url)) tab.problems.push(url);
    });
    return tab;
  }

  /** Follows a link such as `/queues?q=a`, and waits for the page's data. */
  async go(path) {
    await this.page.goto(`${this.url}#${path}`);
    await rendered(this.page);
  }

  /** Waits until the page, or a part of it, shows a text. */
  see(text, scope = this.page) {
    return scope.getByText(text).filter({ visible: true }).first().waitFor();
  }

  heading(name) {
    return this.page.getByRole("heading", { level: 1, name, exact: true }).waitFor();
  }

  button(name, scope = this.page) {
    return scope.getByRole("button", { name, exact: true });
  }

  link(name, scope = this.page) {
    return scope.getByRole("link", { name, exact: true });
  }

  card(name) {
    return this.page.getByRole("region", { name, exact: true });
  }

  get dialog() {
    return this.page.getByRole("dialog");
  }

  /** Presses a dialog's button, and waits until the action has succeeded. */
  async confirm(name) {
    await this.button(name, this.dialog).click();
    await this.page.waitForFunction(() => document.querySelector("dialog [role=alert]")?.textContent !== "");
    assert.deepEqual(await this.page.locator("dialog [role=alert]").allTextContents(), []);
  }

  /** Presses a dialog's button, and waits until the dialog shows an error. */
  async reject(name, error) {
    await this.button(name, this.dialog).click();
    await this.see(error, this.dialog.getByRole("alert"));
  }

  /** Fills a dialog's fields by their labels. */
  async fill(values) {
    for (const [label, value] of Object.entries(values))
      await this.dialog.getByLabel(label, { exact: true }).fill(value);
  }

  row(table, text) {
    return this.page.getByRole("table", { name: table }).getByRole("row").filter({ hasText: text });
  }

  /** Waits until a table's column has exactly these values. */
  async column(table, header, expected) {
    const read = ([table, header, expected]) => {
      const element = document.querySelector(`table[aria-label="${table}"]`);
      const [head, ...rows] = element?.rows ?? [];
      const index = [...(head?.cells ?? [])].findIndex((cell) => cell.textContent === header);
      const values = rows.map((row) => row.cells[index].textContent);
      return expected ? JSON.stringify(values) === JSON.stringify(expected) : values;
    };
    await this.page
      .waitForFunction(read, [table, header, expected])
      .catch(async () => assert.deepEqual(await this.page.evaluate(read, [table, header]), expected));
  }

  /** Runs axe-core on what the tab shows, in both themes. */
  async assertAccessible() {
    if (!(await this.page.evaluate(() => "axe" in window))) await this.page.evaluate(axe.source);
    // Themes differ only in their colours.
    for (const [colorScheme, runOnly] of [["dark", ["color-contrast", "link-in-text-block"]], ["light"]]) {
      await this.page.emulateMedia({ colorScheme });
      const found = await this.page.evaluate(async (runOnly) => {
        const options = { preload: false, resultTypes: ["violations"], ...(runOnly && { runOnly }) };
        const { violations } = await window.axe.run(options);
        return violations.flatMap(({ id, nodes }) => nodes.map((node) => `${id}: ${node.html} ${node.failureSummary}`));
      }, runOnly);
      assert.deepEqual(found, [], `${this.page.url()} in the ${colorScheme} theme`);
    }
  }

  /** Checks that a phone and a laptop show the page, and the actions of its rows, without scrolling sideways. */
  async assertFits() {
    const name = `${basename(process.argv[1], ".test.mjs")}-${++layoutChecks}`;
    for (const width of [390, 1366]) {
      await this.page.setViewportSize({ width, height: 900 });
      if (SCREENSHOTS) await this.page.screenshot({ path: `${SCREENSHOTS}/${name}-${width}.png`, fullPage: true });
      const overflow = await this.page.evaluate(() =>
        Math.max(
          ...[...document.querySelectorAll("html, .scroll:has(.actions, .check)")].map(
            (box) => box.scrollWidth - box.clientWidth,
          ),
        ),
      );
      assert.ok(overflow <= 0, `${this.page.url()} is ${overflow} px too wide at ${width} px`);
    }
  }

  async assertPresentable() {
    await this.assertAccessible();
    await this.assertFits();
  }

  assertNoProblems() {
    assert.deepEqual(this.problems.splice(0), []);
  }
}
