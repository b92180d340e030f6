"""An OTLP/HTTP collector on loopback that reads requests with the official decoder."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest


def attributes_of(message) -> dict[str, object]:
    def plain(value):
        if value.HasField("array_value"):
            return [plain(item) for item in value.array_value.values]
        return getattr(value, value.WhichOneof("value"))

    return {pair.key: plain(pair.value) for pair in message.attributes}


class Collector(ThreadingHTTPServer):
    """Answers with `status`, and only while `is_answering` is set."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.environ = {"OTEL_EXPORTER_OTLP_ENDPOINT": self.url}
        self.status = 200
        self.is_answering = threading.Event()
        self.is_answering.set()
        self.requests: list[ExportTraceServiceRequest] = []
        self.headers: list[dict[str, str]] = []

    @property
    def spans(self) -> list:
        resources = [resource for request in self.requests for resource in request.resource_spans]
        return [span for each in resources for scope in each.scope_spans for span in scope.spans]

    def handle_error(self, request, client_address) -> None:
        """Ignores clients that have given up."""


class _Handler(BaseHTTPRequestHandler):
    server: Collector

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if (self.path, self.headers["Content-Type"]) != ("/v1/traces", "application/x-protobuf"):
            self.send_error(404)
            return
        self.server.headers.append({name.lower(): value for name, value in self.headers.items()})
        self.server.requests.append(ExportTraceServiceRequest.FromString(body))
        self.server.is_answering.wait()
        self.send_response(self.server.status)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_) -> None:
        pass


@contextmanager
def collecting() -> Iterator[Collector]:
    with Collector() as collector:
        threading.Thread(target=collector.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield collector
        finally:
            collector.is_answering.set()
            collector.shutdown()
