"""The HTTP server for a node's probes, metrics and status page.

Runs in every control process.
"""

from kvorum.node.http.access import AccessPolicy
from kvorum.node.http.routes import Access, Request, Response, Route
from kvorum.node.http.server import HttpServer

__all__ = ["Access", "AccessPolicy", "HttpServer", "Request", "Response", "Route"]
