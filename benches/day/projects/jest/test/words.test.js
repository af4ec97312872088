const { words } = require("../src/slug");

test("drops punctuation", () => expect(words("a, b!")).toEqual(["a", "b"]));
test("accepts an empty text", () => expect(words("")).toEqual([]));
