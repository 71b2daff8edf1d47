"""vLLM's HTTP frontend on loopback, for a fake engine. A token is a byte of the rendered text."""

import contextlib
import json
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer


def render(body):
    """Apply a chat template that needs a user message, and that puts the tools first."""
    if "messages" not in body:
        prompt = body["prompt"]
        return prompt if isinstance(prompt, list) else list(prompt.encode())
    if not any(message["role"] == "user" for message in body["messages"]):
        raise ValueError("no user message")
    text = json.dumps(body["tools"]) if body.get("tools") else ""
    for message in body["messages"]:
        text += f"<{message['role']}>{message['content']}</>"
    return list(f"{text}<assistant>".encode())


class Frontend(HTTPServer):
    """Attributes: `responses` has a status and a body for each path that is to misbehave."""

    def __init__(self, engine, model, api_key):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.engine, self.model, self.api_key = engine, model, api_key
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.responses = {}
        self.paths = []

    def respond(self, path, body):
        if path == "/v1/models":
            adapter = {"id": "tuned", "parent": self.model}
            return {"data": [{"id": self.model}, {"id": "alias"}, adapter]}
        tokens = render(body)
        if path == "/tokenize":
            return {"tokens": tokens}
        self.run(body)
        ids = {"prompt_token_ids": tokens}
        return ids if path == "/v1/chat/completions" else {"choices": [ids]}

    def run(self, body):
        """Serve a request without the engine's own caches, and return its cached tokens."""
        fields = {name: body[name] for name in ("cache_salt", "kv_transfer_params") if name in body}
        return self.engine.serve_cold(render(body), **fields)


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        server = self.server
        body = json.loads(self.rfile.read(int(self.headers.get("Content-Length", 0))) or "{}")
        server.paths.append(self.path)
        if server.api_key and self.headers["Authorization"] != f"Bearer {server.api_key}":
            status, response = 401, {"error": f"refused: {self.headers['Authorization']}"}
        elif self.path in server.responses:
            status, response = server.responses[self.path]
        else:
            status, response = 200, server.respond(self.path, body)
        self.send_response(status)
        self.end_headers()
        self.wfile.write(json.dumps(response).encode())

    def do_GET(self):
        self.do_POST()

    def log_message(self, *_):
        pass


@contextlib.contextmanager
def serving(engine, model, api_key=None):
    with Frontend(engine, model, api_key) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()
