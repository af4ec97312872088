import { expect, test } from "vitest";
import { chunks } from "../src/chunks.js";

test("keeps the rest", () => expect(chunks([1, 2, 3], 2)).toEqual([[1, 2], [3]]));
test("accepts an empty list", () => expect(chunks([], 2)).toEqual([]));
