#!/usr/bin/env bash
# Checks deploy/alerts/webhook against a server on loopback.
. "$(dirname "$0")/../harness.sh"

need_all python3:python3 curl:curl jq:jq
python3 - <<'END'
import http.server, json, os, subprocess, tempfile, threading

received = []

class Chat(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        received.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
        self.send_response({"/hook": 200, "/moved": 308}.get(self.path, 500))
        self.send_header("Location", "/hook")
        self.end_headers()

    def log_message(self, *_):
        pass

server = http.server.HTTPServer(("127.0.0.1", 0), Chat)
threading.Thread(target=server.serve_forever, daemon=True).start()

def send(path_and_format, **fields):
    alert = {"event": "begun", "severity": "warning", "message": "schedule backup failed", "command": "", **fields}
    with tempfile.NamedTemporaryFile("w") as file:
        print(f"http://127.0.0.1:{server.server_port}{path_and_format}", file=file, flush=True)
        env = {"PATH": os.environ["PATH"], "HODEI_WEBHOOK_FILE": file.name}
        done = subprocess.run("deploy/alerts/webhook", input=json.dumps(alert).encode(), env=env, capture_output=True)
    return received.pop() if done.returncode == 0 else None

def expect(found, expected):
    assert found == expected, f"expected {expected!r}, found {found!r}"

output = '\x1b[31m<!channel> "$(id)" \\ ```@everyone\n'
head = "Hodei warning: schedule backup failed\n"
slack = send("/hook", output=output)
expect((slack["text"], slack["mrkdwn"]), (head + '&lt;!channel&gt; "$(id)" \\ ```@everyone', False))
fenced = "```\n" + head + "<!channel> \"$(id)\" \\ '''@everyone\n```"
expect(send("/hook mattermost", output=output), {"text": fenced})
expect(send("/hook discord", output=output), {"content": fenced, "allowed_mentions": {"parse": []}})
expect(len(send("/hook discord", message="m" * 5000, command="c" * 500, output="o" * 5000)["content"]) <= 2000, True)
expect(send("/hook", event="ended", command="x")["text"], "Hodei resolved: schedule backup failed")
expect(send("/hook", event="test")["text"], "Hodei test: schedule backup failed")
# The node runs the command again if it fails.
expect(send("/down"), None)
expect(send("/moved"), None)
expect(send("/hook irc"), None)
print("the webhook command works")
END
