// Paths are relative to the repository's root, from which `check` runs ESLint.

import js from "@eslint/js";
import { defineConfig } from "eslint/config";
import globals from "globals";

const MARKUP = ["innerHTML", "outerHTML", "insertAdjacentHTML"];

export default defineConfig(
  js.configs.recommended,
  { rules: { eqeqeq: ["error", "smart"], "prefer-const": "error", "max-lines": ["error", 800] } },
  {
    files: ["src/console/**"],
    languageOptions: { globals: globals.browser },
    rules: {
      "no-eval": "error",
      "no-restricted-properties": ["error", ...MARKUP.map((property) => ({ property, message: "Use core/dom.js." }))],
    },
  },
  // Tests and benchmarks also pass functions to the browser.
  { ignores: ["src/console/**"], languageOptions: { globals: { ...globals.browser, ...globals.node } } },
);
