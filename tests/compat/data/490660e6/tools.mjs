// Calls a tool of each kind, and prints the results. A function that runs prints `ran`.

import { isDeepStrictEqual } from "node:util";

import { tool } from "evalmesh";

function ran(name, result) {
  console.log(`ran ${name}`);
  return result;
}

const shout = tool("shout", async (call, file) =>
  ran("shout", (await call.readText(file)).toUpperCase()),
);
const look = tool(
  "look",
  async (call) => {
    const found = [await call.glob("*.wgsl"), await call.exists("absent"), await shout("input")];
    return ran("look", [...found, call.env("ABSENT") ?? null]);
  },
  { version: 2 },
);
const echo = tool("echo", (_, values) => ran("echo", values), {
  pure: true,
  key: { model: "small" },
  scope: "team",
});
const dice = tool("dice", (_, sides) => ran("dice", Math.random() * sides), { observed: true });
const words = tool(
  "words",
  async function* (_, text) {
    yield* ran("words", text.split(" "));
  },
  { observed: true },
);
// `tools.py` has given this answer.
const count = tool("count", (_, text, word) => ran("count", `${text} ${word}`), {
  version: 2,
  identity: "example.com/count",
  key: "exact",
  pure: true,
});

const values = [
  [undefined, null, 0.5, Infinity, 2n ** 100n],
  { bytes: new Uint8Array([255]), date: new Date(7), map: new Map([[1, "a"]]), set: new Set([1]) },
];

console.log(JSON.stringify([await shout("input"), await look()]));
console.log(isDeepStrictEqual(await echo(values), values));
console.log(await dice(6), await dice.sample(1)(6), await dice(6, "an argument too many"));
for await (const word of words("one two")) console.log(word);
console.log(await count("a b a", "a"));
