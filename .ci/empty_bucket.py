"""Runs a command while an empty bucket is served over HTTPS: empty_bucket.py CERTIFICATE KEY COMMAND...

The command's environment has only what leads to that bucket.
"""

import os
import ssl
import subprocess
import sys
from http.server import HTTPServer
from threading import Thread
from wsgiref.simple_server import make_server
from wsgiref.types import StartResponse, WSGIEnvironment


def list_nothing(_request: WSGIEnvironment, respond: StartResponse) -> list[bytes]:
    respond("200 OK", [("Content-Type", "application/xml")])
    return [b"<ListBucketResult/>"]


def serve(certificate: str, key: str) -> HTTPServer:
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(certificate, key)
    bucket = make_server("127.0.0.1", 0, list_nothing)
    bucket.socket = context.wrap_socket(bucket.socket, server_side=True)
    Thread(target=bucket.serve_forever, daemon=True).start()
    return bucket


def main(certificate: str, key: str, *command: str) -> int:
    environment = {
        "PATH": os.environ["PATH"],
        "AWS_ENDPOINT_URL": f"https://127.0.0.1:{serve(certificate, key).server_port}",
        "AWS_ACCESS_KEY_ID": "test",
        "AWS_SECRET_ACCESS_KEY": "test",
    }
    return subprocess.run(command, env=environment, timeout=60, check=False).returncode


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
