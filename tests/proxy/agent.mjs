// Makes the calls of agent.py with the SDKs of npm, and prints what they return.

import Anthropic from "@anthropic-ai/sdk";
import OpenAI from "openai";

const schema = { type: "object", properties: { city: { type: "string" } } };
const gpt = new OpenAI();
const claude = new Anthropic();
const prompt = process.argv[2];
const user = [{ role: "user", content: prompt }];

async function chat() {
  const tools = [{ type: "function", function: { name: "weather", parameters: schema } }];
  const request = { model: "gpt", messages: user, tools, temperature: 1 };
  const plain = (await gpt.chat.completions.create(request)).choices[0].message;
  const stream = gpt.chat.completions.stream(request);
  const streamed = (await stream.finalChatCompletion()).choices[0].message;
  const calls = (message) => message.tool_calls.map((call) => call.function.arguments);
  return [plain.content, calls(plain), streamed.content, calls(streamed).join("")];
}

async function responses() {
  const tools = [{ type: "function", name: "weather", parameters: schema, strict: false }];
  const request = { model: "gpt", input: prompt, tools };
  const plain = await gpt.responses.create(request);
  const stream = gpt.responses.stream(request);
  let text = "";
  for await (const event of stream) {
    if (event.type === "response.output_text.delta") text += event.delta;
  }
  const call = (await stream.finalResponse()).output[1];
  return [plain.output_text, plain.output[1].arguments, text, call.arguments];
}

async function messages() {
  const tools = [{ name: "weather", input_schema: schema }];
  const request = { model: "claude", max_tokens: 64, messages: user, tools };
  const plain = (await claude.messages.create(request)).content;
  const streamed = (await claude.messages.stream(request).finalMessage()).content;
  return [plain[0].text, plain[1].input, streamed[0].text, streamed[1].input];
}

async function embeddings() {
  return (await gpt.embeddings.create({ model: "embed", input: prompt })).data[0].embedding;
}

const results = {};
for (const call of [chat, responses, messages, embeddings]) {
  const failure = (error) => ({ status: error.status ?? null, error: error.message });
  results[call.name] = await call().catch(failure);
}
console.log(JSON.stringify(results));
