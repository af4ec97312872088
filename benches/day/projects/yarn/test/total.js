const assert = require("node:assert");
const test = require("node:test");
const total = require("../total");

test("adds time spans", () => assert.equal(total(["1m", "2s"]), 62000));
