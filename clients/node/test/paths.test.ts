import { equal } from "node:assert/strict";
import { mkdirSync, symlinkSync, writeFileSync } from "node:fs";
import { test } from "node:test";

import { tool } from "evalmesh";

import "./support.js";

test("the parent of a symlink is that of its target", async () => {
  const read = tool("read", (call, path: string) => call.readText(path));
  mkdirSync("releases/1", { recursive: true });
  symlinkSync("releases/1", "current");
  writeFileSync("file", "beside the link");
  writeFileSync("releases/file", "beside the target");
  equal(await read("current/../file"), "beside the target");
  equal(await read.options({ dir: "current/.." })("file"), "beside the target");
});
