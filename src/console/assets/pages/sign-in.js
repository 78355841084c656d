// The form that asks for a token.

import { call, messageOf, storedToken } from "../core/api.js";
import { h, redraw } from "../core/dom.js";
import { href, route } from "../core/router.js";
import { useToken } from "../core/session.js";
import { field } from "../ui/dialog.js";
import { brand } from "../ui/shell.js";
import { notice, withCode } from "../ui/widgets.js";

const LOOPBACK = /^(localhost|.+\.localhost|127(\.\d+){3}|\[::1\])$/;

/** @returns {import("../core/types.js").Page} */
export function signInPage() {
  let error = storedToken() && route().path !== "/sign-in" ? "Your token is no longer valid. Sign in again." : "";

  /** @param {SubmitEvent & { currentTarget: HTMLFormElement }} event */
  async function onsubmit(event) {
    event.preventDefault();
    const token = String(new FormData(event.currentTarget).get("token")).trim();
    try {
      if (!/^[ -~]+$/.test(token)) throw new Error("A token consists of printable ASCII characters.");
      await call("AuthService/GetAuth", {}, { token });
      if (route().path === "/sign-in") history.replaceState(null, "", href("/"));
      useToken(token);
    } catch (failure) {
      error = messageOf(failure);
      redraw();
    }
  }

  const isExposed = location.protocol === "http:" && !LOOPBACK.test(location.hostname);
  const view = () =>
    h(
      "main.sign-in",
      null,
      h(
        "form.card.stack",
        { onsubmit },
        brand(),
        h("h1", null, "Sign in"),
        isExposed &&
          notice("warn", "This connection is not encrypted", "Others on the network can read your token. Use HTTPS."),
        field("Token", "input", {
          name: "token",
          type: "password",
          required: true,
          autofocus: true,
          autocomplete: "off",
        }),
        error && h("div", { role: "alert" }, notice("bad", withCode(error))),
        h("button.button.primary", null, "Sign in"),
        h("p.muted", null, "The token stays in this tab. An administrator can create one:"),
        h("code", null, "wharf token create NAME --allow 'read:*'"),
      ),
    );
  return { title: "Sign in", view };
}
