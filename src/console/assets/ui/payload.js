// Shows a payload, result or checkpoint of any size and encoding.

import { decodeBytes, preview } from "../core/bytes.js";
import { h } from "../core/dom.js";
import { bytes } from "../core/format.js";
import { openDialog } from "./dialog.js";
import { button, card, codeBlock, inline, muted } from "./widgets.js";

const DOWNLOAD_LIFETIME_MS = 60_000;
const EXCERPT_BYTES = 60;

export const REDACTED = "Hidden, because your token lacks the permission read-payload for this queue.";

/**
 * Creates a card, as a function that draws it. The value is decoded only when it changes.
 * @param {string} title
 */
export function bytesCard(title) {
  let decoded = { base64: "", ...preview("") };
  /**
   * @param {string} base64
   * @param {string} contentType
   * @param {string} whyEmpty
   */
  return (base64, contentType, whyEmpty) => {
    if (!base64) return card(title, h("p.card-body.muted", null, whyEmpty));
    if (decoded.base64 !== base64) decoded = { base64, ...preview(base64) };
    const { text, format, size, shown } = decoded;
    const note = shown < size && h("p.muted", null, `Showing the first ${bytes(shown)}. Download it to see the rest.`);
    return card(title, h("div.card-body", null, codeBlock(text), note), [
      muted(`${contentType || format} · ${bytes(size)}`),
      button("Download", () => download(base64, `${title.toLowerCase()}.${format === "JSON" ? "json" : "bin"}`)),
    ]);
  };
}

/**
 * The start of a value, with a button that shows all of it.
 * @param {string} title What the value is, such as `Result`.
 * @param {string} owner The package or step that it belongs to.
 * @param {string} base64
 * @param {string} contentType
 */
export function excerpt(title, owner, base64, contentType) {
  const { text, format, size, shown } = preview(base64, EXCERPT_BYTES);
  const show = () => openDialog(owner, { isWide: true, body: bytesCard(title)(base64, contentType, "") });
  return inline([
    format === "binary" ? muted(`binary · ${bytes(size)}`) : h("span.clip.mono", null, text, shown < size && "…"),
    button("Show", show, { "aria-label": `Show the ${title.toLowerCase()} of ${owner}` }),
  ]);
}

/**
 * @param {string} base64
 * @param {string} name
 */
function download(base64, name) {
  // Never the submitter's content type: the browser must not render the value in the console's origin.
  const url = URL.createObjectURL(new Blob([decodeBytes(base64)], { type: "application/octet-stream" }));
  Object.assign(document.createElement("a"), { href: url, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(url), DOWNLOAD_LIFETIME_MS);
}
