// The colour theme: the system's, or one that the user chose.

import { redraw } from "../core/dom.js";

const STORAGE_KEY = "wharf.theme";
const THEMES = ["system", "light", "dark"];

export let theme = THEMES.find((name) => name === localStorage.getItem(STORAGE_KEY)) ?? "system";
document.documentElement.dataset.theme = theme;

export function nextTheme() {
  theme = THEMES[THEMES.indexOf(theme) + 1] ?? "system";
  localStorage.setItem(STORAGE_KEY, theme);
  document.documentElement.dataset.theme = theme;
  redraw();
}
