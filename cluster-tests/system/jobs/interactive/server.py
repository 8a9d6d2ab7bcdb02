"""A TCP server for tests of `job forward`: server.py HOST PORT. It prints its port. The first line of a connection says what to do."""

import socket
import socketserver
import struct
import sys
import threading


class Handler(socketserver.StreamRequestHandler):
    def handle(self) -> None:
        match self.rfile.readline().split():
            case [b"echo"]:
                while data := self.rfile.read1():
                    self.wfile.write(data)
            case [b"close-first"]:
                self.connection.shutdown(socket.SHUT_WR)
                print(self.rfile.read().decode(), flush=True)
            case [b"reset"]:
                self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                self.rfile.close()
                self.connection.close()
            case [b"stall"]:
                threading.Event().wait()
            case [b"flood"]:
                while True:
                    self.wfile.write(bytes(1 << 16))


class Server(socketserver.ThreadingTCPServer):
    address_family = socket.AF_INET6 if ":" in sys.argv[1] else socket.AF_INET
    request_queue_size = 256
    daemon_threads = True


with Server((sys.argv[1], int(sys.argv[2])), Handler) as server:
    print(server.server_address[1], flush=True)
    server.serve_forever()
