"""A client of the JSON gateway. Unlike etcdctl it sends any key, and needs no process for each call."""

import base64
import http.client
import json
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from typing import Any

from processes import REQUEST_SECONDS


@dataclass
class Gateway:
    """Fields of type `bytes` are encoded in requests. Answers stay in base64."""

    port: int
    token: str | None = None
    headers: dict[str, str] = field(default_factory=dict)

    @contextmanager
    def post(self, path: str, fields: dict[str, Any]) -> Iterator[http.client.HTTPResponse]:
        body = json.dumps(fields, default=lambda value: base64.b64encode(value).decode())
        headers = {"Authorization": self.token} if self.token else {}
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=REQUEST_SECONDS)
        with closing(connection):
            connection.request("POST", f"/v3/{path}", body, headers | self.headers)
            yield connection.getresponse()

    def attempt(self, path: str, **fields: Any) -> Any:
        """Returns the answer, or the error with its `code` and `message`."""
        with self.post(path, fields) as answer:
            return json.load(answer)

    def call(self, path: str, **fields: Any) -> Any:
        answer = self.attempt(path, **fields)
        assert "code" not in answer, f"{path}: {answer}"
        return answer

    @contextmanager
    def watch(self, **fields: Any) -> Iterator[Iterator[Any]]:
        with self.post("watch", {"create_request": fields}) as answer:
            yield (json.loads(line)["result"] for line in answer)

    def login(self, name: str, password: str) -> Gateway:
        return Gateway(self.port, self.call("auth/authenticate", name=name, password=password)["token"])

    def pairs(self) -> Any:
        """Returns all keys, with their values, revisions and versions."""
        return self.call("kv/range", key=b"\0", range_end=b"\0").get("kvs", [])

    def revision(self) -> int:
        return int(self.call("kv/range", key=b"\0")["header"]["revision"])
