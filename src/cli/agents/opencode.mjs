// Written by `evalmesh init --agents`, which also replaces and removes this file.

import { execFile } from "node:child_process";
import process from "node:process";

const { data, script, shims, hasHook } = JSON.parse("SETTINGS");

/** What evalmesh prints. Empty if it is missing or broken. */
function evalmesh(args, input) {
  return new Promise((resolve) => {
    const done = (error, output) => resolve(error ? "" : output);
    const child = execFile(`${shims}/evalmesh`, args, { timeout: 10_000 }, done);
    child.stdin.on("error", () => {}).end(input);
  }).catch(() => "");
}

export const Evalmesh = async ({ client, directory }) => {
  // Since the last message of their user, these sessions had a reminder or were interrupted.
  const excused = new Set();
  return {
    "shell.env": async (_, { env }) => {
      if (!(await evalmesh(["--version"])).startsWith("evalmesh ")) return;
      const present = { ...process.env, ...env };
      env.PATH = `${shims}:${present.PATH}`;
      env.BASH_ENV = present.BASH_ENV ?? script;
      env.EVALMESH_DATA = present.EVALMESH_DATA ?? data;
      env.EVALMESH_AGENT = "opencode";
    },
    "chat.message": async ({ sessionID }, { parts }) => {
      if (!parts.some((part) => part.metadata?.evalmesh)) excused.delete(sessionID);
    },
    event: async ({ event }) => {
      const id = event.properties?.sessionID;
      if (event.type === "session.error") excused.add(id);
      if (!hasHook || event.type !== "session.idle" || excused.has(id)) return;
      excused.add(id);
      const input = JSON.stringify({ cwd: directory, stop_hook_active: false });
      const output = await evalmesh(["agent-hook", "--data", data, "opencode"], input);
      if (!output || (await client.session.get({ path: { id } })).data?.parentID) return;
      // Without these, the reminder would go to the default agent, which may be allowed more.
      const { data: messages } = await client.session.messages({ path: { id } });
      const { agent, model } = messages.findLast(({ info }) => info.role === "user").info;
      const text = JSON.parse(output).reason;
      const parts = [{ type: "text", text, metadata: { evalmesh: true } }];
      await client.session.prompt({ path: { id }, body: { agent, model, parts } });
    },
  };
};
