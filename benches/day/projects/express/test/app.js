const request = require("supertest");
const createApp = require("../app");

describe("notes", () => {
  it("has none at first", () => request(createApp()).get("/notes/0").expect(404));

  // Each request starts a server on a new loopback port and connects to it.
  for (let n = 0; n < 50; n++) {
    it(`keeps note ${n}`, async () => {
      const app = createApp();
      await request(app).post("/notes").send({ n }).expect(201, { id: 0 });
      await request(app).get("/notes/0").expect(200, { n });
    });
  }
});
