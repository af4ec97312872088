"""Calls each route of a model that the proxy records, and prints the responses."""

import json
import os
import urllib.request


def ask(provider, path, body, headers=()):
    request = urllib.request.Request(
        os.environ[f"{provider}_BASE_URL"] + path, json.dumps({"model": "small", **body}).encode(),
        {"Content-Type": "application/json", **dict(headers)})
    with urllib.request.urlopen(request) as response:
        return response.read()


def main():
    chat = {"messages": [{"role": "user", "content": "why?"}], "temperature": 1.0, "user": "ann"}
    schema = {"properties": {"b": {"type": "string"}, "a": {"type": "number"}}}
    # The second of two equal requests is another sample.
    for body in [chat, chat, {**chat, "stream": True}, {**chat, "tools": [{"parameters": schema}]}]:
        print(ask("OPENAI", "/chat/completions", body))
    print(ask("OPENAI", "/responses?api-version=1", {"input": "why?"}, {"x-evalmesh-key": "a"}))
    print(ask("OPENAI", "/embeddings", {"input": ["why?"]}))
    print(ask("ANTHROPIC", "/v1/messages", chat,
              {"anthropic-version": "2023-06-01", "anthropic-beta": "b,a"}))


if __name__ == "__main__":
    main()
