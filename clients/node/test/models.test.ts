import { deepEqual, match } from "node:assert/strict";
import { once } from "node:events";
import { createServer, get, type IncomingMessage } from "node:http";
import type { AddressInfo } from "node:net";
import { text } from "node:stream/consumers";
import { test } from "node:test";

import { tool } from "evalmesh";

import "./support.js";

test("fetch and node:http name the running tool to the proxy, and to nobody else", async () => {
  await using server = createServer((request, response) => {
    response.end(request.headers["x-evalmesh-call"]);
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  const origin = `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
  const ask = tool(
    "ask",
    async (_, url: string) => {
      const [response] = (await once(get(url), "response")) as [IncomingMessage];
      return [await text(response), await (await fetch(url)).text()];
    },
    { pure: true },
  );
  const [ofHttp, ofFetch] = await ask(`${origin}/proxy/a.b/openai/v1`);
  match(ofFetch ?? "", /^[0-9a-f]{16}$/);
  deepEqual(ofHttp, ofFetch);
  deepEqual(await ask(`${origin}/v1`), ["", ""]);
});
