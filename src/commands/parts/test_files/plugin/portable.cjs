// Takes the path of the checkout out of values, and puts it back in, so that they hold in others.

"use strict";

const { createHash } = require("node:crypto");
const v8 = require("node:v8");
const { root } = require("./observer.cjs");

const PLACEHOLDER = "<evalmesh:project>";
// `/src/app` does not occur in `/src/app2`.
const ROOT = new RegExp(`${root.replace(/[^\w/]/g, "\\$&")}(?![\\w+@.-])`, "g");
const SOURCE_MAP = /(sourceMappingURL=data:application\/json[^,\n]*;base64,)([\w+/=]+)/g;

/** A value as another process would receive it. `structuredClone` would not keep a `Buffer`. */
function copy(value) {
  return v8.deserialize(v8.serialize(value));
}

/** A copy of a value with its texts changed: all, or those below the `fields` with these names. */
function mapTexts(value, change, fields) {
  const seen = new Set();
  const visit = (item, isChanged) => {
    if (typeof item === "string") return isChanged ? change(item) : item;
    if (typeof item !== "object" || item === null || seen.has(item)) return item;
    seen.add(item);
    if (item instanceof Map || item instanceof Set) {
      const entries = [...item.entries()].map((entry) => visit(entry, isChanged));
      item.clear();
      for (const [key, entry] of entries) {
        if (item instanceof Map) item.set(key, entry);
        else item.add(key);
      }
    } else if (Array.isArray(item)) {
      item.forEach((entry, index) => (item[index] = visit(entry, isChanged)));
    } else if (!ArrayBuffer.isView(item) && !(item instanceof String)) {
      const entries = Object.entries(item);
      // All are set anew, to keep their order.
      for (const [key] of entries) delete item[key];
      for (const [key, entry] of entries) {
        const value = visit(entry, isChanged || fields.has(key));
        const property = { value, enumerable: true, configurable: true, writable: true };
        Object.defineProperty(item, visit(key, isChanged), property);
      }
    }
    return item;
  };
  return visit(copy(value), fields === undefined);
}

function withoutRoot(text) {
  return root === "/" ? text : text.replace(ROOT, PLACEHOLDER);
}

function pack(value, fields) {
  return v8.serialize(mapTexts(value, withoutRoot, fields)).toString("base64");
}

function unpack(packed) {
  const value = v8.deserialize(Buffer.from(packed, "base64"));
  return mapTexts(value, (text) => text.replaceAll(PLACEHOLDER, () => root));
}

/** The hash of a value that JSON can express. It may contain code with source maps. */
function digest(value) {
  const decode = (_, prefix, map) => prefix + Buffer.from(map, "base64");
  const text = withoutRoot(JSON.stringify(value).replace(SOURCE_MAP, decode));
  return createHash("sha256").update(text).digest("base64url");
}

module.exports = { SOURCE_MAP, copy, pack, unpack, digest };
