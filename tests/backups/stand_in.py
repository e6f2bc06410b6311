"""A store in memory that answers as S3's reference says, for what SeaweedFS cannot play: archives, Object Lock, STS.

Google's XML API has the same requests. It checks no signature.
"""

import base64
import hashlib
import http.server
import threading
import urllib.parse
from collections.abc import Callable
from xml.sax.saxutils import escape

PAGE_NAMES = 20
Answer = tuple[int, bytes]


def refusal(status: int, code: str) -> Answer:
    return status, f"<Error><Code>{code}</Code><Message>as played</Message></Error>".encode()


class Request(http.server.BaseHTTPRequestHandler):
    server: "StandIn"

    def serve(self) -> None:
        url = urllib.parse.urlsplit(self.path)
        self.name = urllib.parse.unquote(url.path)[1:].partition("/")[2]
        self.query = dict(urllib.parse.parse_qsl(url.query))
        self.body = self.rfile.read(int(self.headers.get("content-length", 0)))
        status, body = self.server.intercept(self) or self.server.answer(self)
        self.send_response(status)
        self.send_header("content-length", str(len(body)))
        self.send_header("last-modified", self.date_time_string())
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_PUT = do_POST = do_DELETE = serve  # noqa: N815

    def log_message(self, *_: object) -> None:
        pass


class StandIn(http.server.ThreadingHTTPServer):
    request_queue_size = 128

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Request)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.objects: dict[str, bytes] = {}
        # The storage classes of objects that cannot be read.
        self.archived: dict[str, str] = {}
        self.has_object_lock = False
        self.intercept: Callable[[Request], Answer | None] = lambda _: None
        threading.Thread(target=self.serve_forever, args=[0.05], daemon=True).start()

    def names(self, prefix: str) -> list[str]:
        return sorted(name for name in list(self.objects) if name.startswith(prefix))

    def answer(self, request: Request) -> Answer:
        name = request.name
        if request.command == "PUT":
            checksum = base64.b64encode(hashlib.sha256(request.body).digest()).decode()
            is_cut_off = len(request.body) < int(request.headers["content-length"])
            if is_cut_off or (self.has_object_lock and request.headers["x-amz-checksum-sha256"] != checksum):
                return refusal(400, "InvalidRequest")
            self.objects[name] = request.body
        elif request.command == "DELETE":
            self.objects.pop(name, None)
        elif name in self.archived:
            return refusal(403, "InvalidObjectState")
        elif name:
            return (200, found) if (found := self.objects.get(name)) else refusal(404, "NoSuchKey")
        else:
            return 200, self.page(request.query.get("prefix", ""), request.query.get("continuation-token", ""))
        return 200, b""

    def page(self, prefix: str, after: str) -> bytes:
        names = [name for name in self.names(prefix) if name > after]
        text = f"<IsTruncated>{str(len(names) > PAGE_NAMES).lower()}</IsTruncated>"
        for name in names[:PAGE_NAMES]:
            text += f"<Contents><Key>{escape(name)}</Key><Size>{len(self.objects.get(name, b''))}</Size>"
            text += f"<StorageClass>{self.archived.get(name, 'STANDARD')}</StorageClass></Contents>"
        if len(names) > PAGE_NAMES:
            text += f"<NextContinuationToken>{escape(names[PAGE_NAMES - 1])}</NextContinuationToken>"
        return f"<ListBucketResult>{text}</ListBucketResult>".encode()
