"""A stand-in for a language model, on loopback. It speaks the streaming APIs of Claude Code, Codex
and OpenCode, and follows a script: each step is a shell command, or None to end the turn."""

import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


def messages(command, number):
    block, delta = {"type": "text", "text": ""}, {"type": "text_delta", "text": "done"}
    if command:
        block = {"type": "tool_use", "id": f"toolu_{number}", "name": "Bash", "input": {}}
        delta = {"type": "input_json_delta", "partial_json": json.dumps({"command": command})}
    usage = {"input_tokens": 1, "output_tokens": 1}
    message = {"id": f"msg_{number}", "role": "assistant", "model": "m", "content": []}
    end = {"stop_reason": "tool_use" if command else "end_turn"}
    return [
        {"type": "message_start", "message": {**message, "type": "message", "usage": usage}},
        {"type": "content_block_start", "index": 0, "content_block": block},
        {"type": "content_block_delta", "index": 0, "delta": delta},
        {"type": "content_block_stop", "index": 0},
        {"type": "message_delta", "delta": end, "usage": usage},
        {"type": "message_stop"},
    ]


def responses(command, number):
    content = [{"type": "output_text", "text": "done"}]
    item = {"type": "message", "role": "assistant", "id": f"m{number}", "content": content}
    if command:
        item = {"type": "function_call", "call_id": f"c{number}", "name": "exec_command"}
        item["arguments"] = json.dumps({"cmd": command, "yield_time_ms": 30000})
    return [
        {"type": "response.created", "response": {"id": f"r{number}"}},
        {"type": "response.output_item.done", "item": item},
        {"type": "response.completed", "response": {"id": f"r{number}"}},
    ]


def completions(command, number):
    delta = {"role": "assistant", "content": "done"}
    if command:
        call = {"name": "bash", "arguments": json.dumps({"command": command, "description": "run"})}
        calls = [{"index": 0, "id": f"c{number}", "type": "function", "function": call}]
        delta = {"role": "assistant", "tool_calls": calls}
    end = {"index": 0, "delta": {}, "finish_reason": "tool_calls" if command else "stop"}
    return [{"choices": [{"index": 0, "delta": delta}]}, {"choices": [end]}]


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["content-length"])))
        apis = {"messages": messages, "responses": responses, "completions": completions}
        api = apis.get(self.path.split("?")[0].rsplit("/", 1)[-1])
        if not api:
            return self.send_error(404)
        command = None
        # Other requests ask for a title, for example.
        if request.get("tools"):
            self.server.requests.append(request)
            command = self.server.script.pop(0) if self.server.script else None
        self.send_response(200)
        self.send_header("content-type", "text/event-stream")
        self.end_headers()
        for event in api(command, len(self.server.requests)):
            name = f"event: {event['type']}\n" if "type" in event else ""
            self.wfile.write(f"{name}data: {json.dumps(event)}\n\n".encode())

    def log_message(self, *_):
        pass


class Model(ThreadingHTTPServer):
    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.script, self.requests = [], []
        self.url = f"http://127.0.0.1:{self.server_port}"
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def conversation(self):
        """All that the agent has told the model by its last request, as JSON."""
        last = self.requests[-1]
        return json.dumps(last.get("messages") or last["input"])
