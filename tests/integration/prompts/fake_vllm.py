"""A chat server with vLLM's routes, whose tokens are the characters of a simple template."""

import json
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

CALL = {"id": "call-1", "type": "function", "function": {"name": "f", "arguments": '{"a": 1}'}}


def render(body):
    """Put the tools after the first message, as Qwen's template does."""
    turns = []
    for message in body["messages"]:
        content = message.get("content") or ""
        if isinstance(content, list):
            content = "".join(part.get("text", "<image>") for part in content)
        turns.append(f"<{message['role']}>{content}")
    turns.insert(1, "".join(f"[{tool['function']['name']}]" for tool in body.get("tools") or ()))
    return "".join(turns)


class FakeVllm(ThreadingHTTPServer):
    """Answers "answer N" to its Nth request, once `may_answer` is set."""

    daemon_threads = False
    request_queue_size = 64

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}/v1"
        self.requests, self.probes = [], []
        self.statuses = {}
        self.finish_reason = "stop"
        self.content = None
        self.may_answer = threading.Event()
        self.may_answer.set()

    def __enter__(self):
        self._thread = threading.Thread(target=self.serve_forever, args=(0.01,))
        self._thread.start()
        return self

    def __exit__(self, *_):
        self.may_answer.set()
        self.shutdown()
        self._thread.join()
        self.server_close()

    @property
    def params(self):
        """The connector's parameters in the last request, which must have them in both places."""
        params = self.requests[-1].get("kv_transfer_params", {}).get("kvorum", {})
        assert json.loads(self.requests[-1].get("vllm_xargs", {}).get("kvorum", "{}")) == params
        return params

    @property
    def pinned(self):
        """The text and TTL of each pin of the last request."""
        text = render(self.requests[-1])
        return [(text[: pin["pin_tokens"]], pin["ttl_s"]) for pin in self.params.get("pins", ())]


class Handler(BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass

    def do_POST(self):
        server, body = self.server, json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        status = server.statuses.get(self.path, 200 if self.headers["Authorization"] else 401)
        if self.path == "/tokenize":
            server.probes.append(body)
            reply = json.dumps({"tokens": [*map(ord, render(body))]})
        else:
            server.requests.append(body)
            text = f"answer {len(server.requests)}" if server.content is None else server.content
            reply = self.answer(body, text)
            server.may_answer.wait()
        with suppress(ConnectionError):
            self.send_response(status)
            kind = "text/event-stream" if body.get("stream") else "application/json"
            self.send_header("Content-Type", kind)
            self.end_headers()
            self.wfile.write(reply.encode() if status == 200 else b'{"error": {"message": "no"}}')

    def answer(self, body, text):
        head = {"id": "1", "created": 1, "model": body["model"], "object": "chat.completion"}
        ending = {"index": 0, "finish_reason": self.server.finish_reason}
        calls = {"tool_calls": [CALL]} if body.get("tools") else {}
        if not body.get("stream"):
            choice = ending | {"message": {"role": "assistant", "content": text, **calls}}
            usage = {"prompt_tokens": 5, "completion_tokens": 2, "total_tokens": 7}
            usage["prompt_tokens_details"] = {"cached_tokens": 0}
            return json.dumps(head | {"choices": [choice], "usage": usage})
        deltas = [
            {"role": "assistant", "content": ""},
            {"content": text[:3]},
            {"content": text[3:]},
        ]
        if calls:
            first = CALL | {"index": 0, "function": {"name": "f", "arguments": '{"a"'}}
            rest = {"index": 0, "function": {"arguments": ": 1}"}}
            deltas += [{"tool_calls": [first]}, {"tool_calls": [rest]}]
        choices = [*({"index": 0, "delta": delta} for delta in deltas), ending | {"delta": {}}]
        if not calls and self.server.finish_reason:  # vLLM may send the reason with the last text
            choices[-2:] = [choices[-2] | ending]
        chunks = [head | {"object": "chat.completion.chunk", "choices": [one]} for one in choices]
        events = [*map(json.dumps, chunks), "[DONE]"]
        if self.server.finish_reason is None:  # the connection closes early
            del events[-2:]
        return "".join(f"data: {event}\n\n" for event in events)
