"""A warm process that ends each attempt at once. Its task costs what every call needs: leases, durable writes and messages."""

import json
import os

socket = int(os.environ["HODEI_WARM_FD"])
task = {"attempt": os.environ["HODEI_WARM_ATTEMPT"]}
with open(socket, "rb") as tasks:
    while task:
        os.write(socket, json.dumps({"attempt": task["attempt"], "exit_code": 0}).encode() + b"\n")
        task = json.loads(tasks.readline() or "{}")
