const { slug } = require("../src/slug");

test("joins words", () => expect(slug("Hello, World")).toBe("hello-world"));
