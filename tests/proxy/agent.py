"""Makes every kind of recorded call with the SDKs of PyPI, and prints what they return."""

import json
import sys
from typing import Any

import anthropic
import openai

SCHEMA = {"type": "object", "properties": {"city": {"type": "string"}}}
gpt, claude = openai.OpenAI(), anthropic.Anthropic()
prompt = sys.argv[1]
user: Any = [{"role": "user", "content": prompt}]


def chat() -> list[Any]:
    tools = [{"type": "function", "function": {"name": "weather", "parameters": SCHEMA}}]
    request: Any = {"model": "gpt", "messages": user, "tools": tools, "temperature": 1.0}
    plain = gpt.chat.completions.create(**request).choices[0].message
    text, arguments = "", ""
    for chunk in gpt.chat.completions.create(**request, stream=True):
        for choice in chunk.choices:
            text += choice.delta.content or ""
            arguments += "".join(it.function.arguments for it in choice.delta.tool_calls or [])
    return [plain.content, [it.function.arguments for it in plain.tool_calls], text, arguments]


def responses() -> list[Any]:
    tools = [{"type": "function", "name": "weather", "parameters": SCHEMA, "strict": False}]
    request: Any = {"model": "gpt", "input": prompt, "tools": tools}
    plain = gpt.responses.create(**request)
    with gpt.responses.stream(**request) as stream:
        text = "".join(it.delta for it in stream if it.type == "response.output_text.delta")
        call: Any = stream.get_final_response().output[1]
    return [plain.output_text, plain.output[1].arguments, text, call.arguments]


def messages() -> list[Any]:
    tools = [{"name": "weather", "input_schema": SCHEMA}]
    request: Any = {"model": "claude", "max_tokens": 64, "messages": user, "tools": tools}
    plain = claude.messages.create(**request).content
    with claude.messages.stream(**request) as stream:
        text = "".join(stream.text_stream)
        call: Any = stream.get_final_message().content[1]
    return [plain[0].text, plain[1].input, text, call.input]


def embeddings() -> list[float]:
    return gpt.embeddings.create(model="embed", input=prompt).data[0].embedding


def attempt(call: Any) -> Any:
    try:
        return call()
    except (openai.APIError, anthropic.APIError) as error:
        return {"status": getattr(error, "status_code", None), "error": str(error)}


print(json.dumps({it.__name__: attempt(it) for it in [chat, responses, messages, embeddings]}))
