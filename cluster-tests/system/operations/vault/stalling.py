"""A Vault that returns the request's namespace, and never answers the revocation of a token. The free Vault does neither.

usage: stalling.py PORT CERTIFICATE KEY
"""

import http.server
import json
import ssl
import sys
import threading


class Handler(http.server.BaseHTTPRequestHandler):
    def answer(self, body: object) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())

    def do_GET(self) -> None:
        self.answer({"data": {"namespace": self.headers["X-Vault-Namespace"]}})

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        if self.path.endswith("/revoke-self"):
            threading.Event().wait()
        self.answer({"auth": {"client_token": "token", "accessor": "accessor"}})


if __name__ == "__main__":
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(sys.argv[2], sys.argv[3])
    server = http.server.ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler)
    server.socket = tls.wrap_socket(server.socket, server_side=True)
    server.serve_forever()
