// The configuration of eslint for the plugin that evalmesh loads into vitest.

import dashboard from "./dashboard.config.mjs";

const NODE = ["Buffer", "__dirname", "__filename", "clearTimeout", "process", "setImmediate"];

export default [
  ...dashboard,
  { languageOptions: { globals: Object.fromEntries(NODE.map((name) => [name, "readonly"])) } },
];
