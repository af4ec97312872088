// The configuration of eslint for the script that `evalmesh tape` loads into Node.

import dashboard from "./dashboard.config.mjs";

const NODE = ["Headers", "Request", "Response", "TextDecoder", "URL", "process"];

export default [
  ...dashboard,
  {
    languageOptions: {
      // Old versions of Node load it too.
      ecmaVersion: 2019,
      globals: Object.fromEntries([...NODE, "globalThis"].map((name) => [name, "readonly"])),
    },
  },
];
