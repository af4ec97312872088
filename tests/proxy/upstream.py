"""A stand-in for the APIs of OpenAI and Anthropic. Every answer is new, as a model's would be."""

import base64
import hashlib
import json
import secrets
import struct
import sys
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

Json = dict[str, Any]
INPUT_TOKENS, OUTPUT_TOKENS = 11, 3
ARGUMENTS = ['{"city": ', '"Zürich"}']


def event(data: Json, named: bool = True) -> bytes:
    name = f"event: {data['type']}\n" if named else ""
    return f"{name}data: {json.dumps(data, ensure_ascii=False)}\n\n".encode()


def chat(request: Json, words: list[str]) -> tuple[Json, list[bytes]]:
    head = {"id": f"chatcmpl-{words[1]}", "created": 1, "model": request["model"]}
    usage = {"prompt_tokens": INPUT_TOKENS, "completion_tokens": OUTPUT_TOKENS, "total_tokens": 14}
    message: Json = {"role": "assistant", "content": "".join(words)}
    deltas: list[Json] = [{"role": "assistant", "content": word} for word in words[:1]]
    deltas += [{"content": word} for word in words[1:]]
    reason = "tool_calls" if "tools" in request else "stop"
    for index in range(2 if "tools" in request else 0):
        call = {"id": f"call_{words[1]}{index}", "type": "function"}
        function = {"name": "weather", "arguments": "".join(ARGUMENTS)}
        message.setdefault("tool_calls", []).append({**call, "function": function})
        parts = [{**call, "function": {"name": "weather", "arguments": ""}}]
        parts += [{"function": {"arguments": part}} for part in ARGUMENTS]
        deltas += [{"tool_calls": [{"index": index, **part}]} for part in parts]
    choices = [[{"index": 0, "delta": delta, "finish_reason": None}] for delta in deltas]
    choices.append([{"index": 0, "delta": {}, "finish_reason": reason}])
    chunks: list[Json] = [{"choices": it, "obfuscation": secrets.token_hex(2)} for it in choices]
    chunks.append({"choices": [], "usage": usage})
    events = [event({**head, "object": "chat.completion.chunk", **it}, False) for it in chunks]
    choice = {"index": 0, "message": message, "finish_reason": reason}
    whole = {**head, "object": "chat.completion", "choices": [choice], "usage": usage}
    return whole, [*events, b"data: [DONE]\n\n"]


def responses(request: Json, words: list[str]) -> tuple[Json, list[bytes]]:
    part = {"type": "output_text", "text": "".join(words), "annotations": []}
    item = {"type": "message", "id": "msg_1", "role": "assistant", "status": "completed"}
    output: list[Json] = [{**item, "content": [part]}]
    head = {"id": f"resp_{words[1]}", "object": "response", "model": request["model"]}
    at = {"item_id": "msg_1", "output_index": 0, "content_index": 0}
    events: list[Json] = [
        {"type": "created", "response": {**head, "status": "in_progress", "output": []}},
        {"type": "output_item.added", "output_index": 0, "item": {**item, "content": []}},
        {"type": "content_part.added", **at, "part": {**part, "text": ""}},
        *({"type": "output_text.delta", **at, "delta": word, "logprobs": []} for word in words),
    ]
    if "tools" in request:
        call = {"type": "function_call", "id": "fc_1", "call_id": words[1], "name": "weather"}
        output.append({**call, "arguments": "".join(ARGUMENTS)})
        events.append({"type": "output_item.added", "output_index": 1, "item": output[1]})
    usage = {"input_tokens": INPUT_TOKENS, "output_tokens": OUTPUT_TOKENS, "total_tokens": 14}
    whole = {**head, "status": "completed", "error": None, "output": output, "usage": usage}
    events.append({"type": "completed", "response": whole})
    return whole, [
        event({**it, "type": f"response.{it['type']}", "sequence_number": number})
        for number, it in enumerate(events)
    ]


def messages(request: Json, words: list[str]) -> tuple[Json, list[bytes]]:
    usage = {"input_tokens": INPUT_TOKENS - 4, "cache_read_input_tokens": 4, "output_tokens": 1}
    head = {"id": f"msg_{words[1]}", "type": "message", "role": "assistant", "usage": usage}
    head["model"] = request["model"]
    content: list[Json] = [{"type": "text", "text": "".join(words)}]
    blocks = [({"type": "text", "text": ""}, [{"type": "text_delta", "text": it} for it in words])]
    if "tools" in request:
        call = {"type": "tool_use", "id": f"toolu_{words[1]}", "name": "weather"}
        content.append({**call, "input": json.loads("".join(ARGUMENTS))})
        deltas = [{"type": "input_json_delta", "partial_json": it} for it in ARGUMENTS]
        blocks.append(({**call, "input": {}}, deltas))
    events: list[Json] = [{"type": "message_start", "message": {**head, "content": []}}]
    for index, (block, deltas) in enumerate(blocks):
        events.append({"type": "content_block_start", "index": index, "content_block": block})
        events += [{"type": "content_block_delta", "index": index, "delta": it} for it in deltas]
        events += [{"type": "content_block_stop", "index": index}, {"type": "ping"}]
    stop = {"stop_reason": "tool_use" if "tools" in request else "end_turn"}
    spent = {"output_tokens": OUTPUT_TOKENS}
    events += [{"type": "message_delta", "delta": stop, "usage": spent}, {"type": "message_stop"}]
    whole = {**head, **stop, "content": content, "usage": {**usage, **spent}}
    return whole, [event(it) for it in events]


def embeddings(request: Json, words: list[str]) -> tuple[Json, list[bytes]]:
    vector: Any = [byte / 256 for byte in bytes.fromhex(words[1])]
    if request.get("encoding_format") == "base64":
        vector = base64.b64encode(struct.pack(f"<{len(vector)}f", *vector)).decode()
    data = [{"object": "embedding", "index": 0, "embedding": vector}]
    usage = {"prompt_tokens": INPUT_TOKENS, "total_tokens": INPUT_TOKENS}
    return {"object": "list", "model": request["model"], "data": data, "usage": usage}, []


ENDPOINTS = {
    "/v1/chat/completions": chat,
    "/v1/responses": responses,
    "/v1/embeddings": embeddings,
    "/v1/messages": messages,
}


@dataclass
class Seen:
    method: str
    path: str
    headers: dict[str, str]
    body: bytes


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: "Upstream"

    def log_message(self, format: str, *args: Any) -> None:
        pass

    def do_POST(self) -> None:
        body = b"".join(self.pieces())
        headers = {name.lower(): value for name, value in self.headers.items()}
        with self.server.changed:
            self.server.seen.append(Seen(self.command, self.path, headers, body))
            behaviour = self.server.script.pop(0) if self.server.script else Handler.answer
            self.server.changed.notify_all()
        behaviour(self, body)

    do_CONNECT = do_GET = do_DELETE = do_POST

    def pieces(self) -> Iterator[bytes]:
        if self.headers["transfer-encoding"] != "chunked":
            yield self.rfile.read(int(self.headers["content-length"] or 0))
            return
        while size := int(self.rfile.readline(), 16):
            yield self.rfile.read(size + 2)[:-2]
        self.rfile.readline()

    def answer(self, body: bytes) -> None:
        if self.path.split("?")[0] not in ENDPOINTS:
            digest = hashlib.sha256(body).hexdigest()
            return self.send_json(200, {"object": "list", "data": [], "sha256": digest})
        try:
            whole, events = self.generate(body)
        except (ValueError, TypeError, RecursionError):
            return self.send_json(400, {"error": {"message": "the stand-in cannot parse this"}})
        if json.loads(body).get("stream"):
            self.send_stream(events)
        else:
            self.send_json(200, whole)

    def generate(self, body: bytes) -> tuple[Json, list[bytes]]:
        words = ["Grüezi ", secrets.token_hex(4), " 🙂"]
        return ENDPOINTS[self.path.split("?")[0]](json.loads(body), words)

    def send_json(self, status: int, value: Any, **headers: str) -> None:
        body = json.dumps(value).encode()
        self.start(status, "application/json", content_length=str(len(body)), **headers)
        self.wfile.write(body)

    def start(self, status: int, content_type: str, **headers: str) -> None:
        self.send_response(status)
        for name, value in {"content_type": content_type, "x_request_id": "r1", **headers}.items():
            self.send_header(name.replace("_", "-"), value)
        self.end_headers()

    def send_stream(self, pieces: Any, *, dies: bool = False) -> None:
        self.start(200, "text/event-stream; charset=utf-8", transfer_encoding="chunked")
        for piece in pieces:
            self.server.streamed += piece
            self.wfile.write(b"%x\r\n%s\r\n" % (len(piece), piece))
        if dies:
            self.close_connection = True
        else:
            self.wfile.write(b"0\r\n\r\n")


Behaviour = Callable[[Handler, bytes], None]


class Upstream(ThreadingHTTPServer):
    """Serves on a free port. Each request takes one behaviour from `script`, if there is any."""

    request_queue_size = 128

    def __init__(self, port: int = 0) -> None:
        super().__init__(("127.0.0.1", port), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.script: list[Behaviour] = []
        self.seen: list[Seen] = []
        self.streamed = bytearray()
        self.changed = threading.Condition()

    def start(self) -> None:
        threading.Thread(target=self.serve_forever, args=[0.01], daemon=True).start()

    def wait_for_calls(self, count: int) -> None:
        with self.changed:
            assert self.changed.wait_for(lambda: len(self.seen) >= count, 60)

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Some tests make the proxy hang up."""


if __name__ == "__main__":
    upstream = Upstream(int(sys.argv[1]))
    print(f"serving at {upstream.url}", flush=True)
    upstream.serve_forever()
