"""Moto's S3 at AWS_ENDPOINT_URL, with the bucket `bucket`: s3_server.py DIR

A journal in DIR lets the objects survive a kill. The file DIR/mode selects a fault: with `slow`,
requests wait and some fail after their effect; with `unconditional`, conditions are ignored.
"""
import itertools
import logging
import os
import pickle
import sys
import threading
import time
from pathlib import Path
from urllib.parse import urlparse

from moto.server import create_backend_app
from werkzeug.serving import make_server
from werkzeug.wrappers import Request, Response

home = Path(sys.argv[1])
(home / "mode").touch()
moto, lock, numbers = create_backend_app("s3").test_client(), threading.Lock(), itertools.count()
moto.put("/bucket")
for entry in sorted(home.glob("*.request")):
    moto.open(**pickle.loads(entry.read_bytes()))


@Request.application
def serve(request):
    mode = (home / "mode").read_text()
    ignored = ("Host", "If-") if mode == "unconditional" else ("Host",)
    call = dict(path=request.path, method=request.method, data=request.get_data(),
                query_string=request.query_string.decode(),
                headers=[it for it in request.headers if not it[0].startswith(ignored)])
    time.sleep(0.3 if mode == "slow" else 0)
    # Moto checks a condition and writes in two steps.
    with lock:
        answer = moto.open(**call)
        if request.method not in ("GET", "HEAD") and answer.status_code < 300:
            (home / "next").write_bytes(pickle.dumps(call))
            (home / "next").rename(home / f"{time.monotonic_ns():020}.request")
    if mode == "slow" and next(numbers) % 7 == 0:
        return Response(status=503)
    return Response(answer.data, answer.status_code, answer.headers)


logging.getLogger("werkzeug").setLevel(logging.ERROR)
address = urlparse(os.environ["AWS_ENDPOINT_URL"])
server = make_server(address.hostname, address.port, serve, threaded=True)
print("listening", flush=True)
server.serve_forever()
