// The configuration of eslint for the dashboard's scripts. After `tests/clients/run.sh install`:
//
//   clients/node/node_modules/.bin/eslint -c tests/lint/dashboard.config.mjs src/serve/dashboard/page

import { createRequire } from "node:module";

// The TypeScript client pins eslint and its rules.
const js = createRequire(new URL("../../clients/node/", import.meta.url))("@eslint/js");

// Only what the page uses. A browser also has `name`, `status` and `top`, which would hide typos.
const BROWSER = [
  "AbortSignal", "Node", "addEventListener", "document", "fetch", "history", "location",
  "performance", "sessionStorage", "setTimeout",
];

export default [
  js.configs.recommended,
  {
    languageOptions: { globals: Object.fromEntries(BROWSER.map((name) => [name, "readonly"])) },
    linterOptions: { reportUnusedDisableDirectives: "error" },
    rules: { eqeqeq: "error", "no-var": "error", "prefer-const": "error" },
  },
];
