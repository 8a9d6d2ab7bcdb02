#!/usr/bin/env bash
# Checks the commands of deploy/alerts against servers on loopback: `webhook` with a chat, and `mail` with a node and an SMTP server.
. "$(dirname "$0")/../harness.sh"

need_all python3:python3 curl:curl jq:jq msmtp:msmtp aiosmtpd:python3-aiosmtpd
need_programs
use_home

say "==> webhook"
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
    if "kind" in fields:
        alert = fields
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
ended = send("/hook", kind="job", id="0123456789ab", owner="ana", email="ana@example.org", message="job <!here> failed")
expect(ended["text"], "Hodei, for ana: job &lt;!here&gt; failed (456789ab)")
# The node runs the command again if it fails.
expect(send("/down"), None)
expect(send("/moved"), None)
expect(send("/hook irc"), None)
print("the webhook command works")
END

say "==> mail"
smtp_port=$((port + 1))
mkdir "$work/bin"
printf '#!/bin/sh\nexec msmtp --host 127.0.0.1 --port %s --from hodei@example.org "$@"\n' "$smtp_port" > "$work/bin/sendmail"
chmod +x "$work/bin/sendmail"
PATH=$work/bin:$PATH

has_mails() { [[ $(find "$work/mails/new" -type f | wc -l) == "$1" ]]; }
doctor_says() { [[ $(hodei doctor) == *"$1"* ]]; }
# mail_about ID: the file with the mail.
mail_about() { grep --recursive --files-with-matches --extended-regexp "^(Subject:)? .*${1: -8}" "$work/mails/new"; }
subject() {
  python3 -c 'import email, email.policy, sys; print(email.message_from_file(sys.stdin, policy=email.policy.default)["subject"])' \
    < "$(mail_about "$1")"
}
headers() { sed '/^$/q' "$(mail_about "$1")"; }
body() { sed '1,/^$/d' "$(mail_about "$1")" | base64 --decode; }

printf '[notify]\ncommand = "%s"\n' "$repository/deploy/alerts/mail" > "$work/node.toml"
servers=127.0.0.1:$port
start_node 1 init --config "$work/node.toml"
start_agent agent

# A message waits for its owner's address, and then for the server.
name='größe "$(id)" Bcc: bob@example.org'
job=$(hodei job submit --name "$name" --notify --output quiet -- false)
wait_for "the finding about the address" doctor_says "who has no email address"
hodei user set "$(hodei user list --output quiet)" --email ana@example.org > /dev/null
wait_for "the finding about the server" doctor_says "exit status: 75"
start smtp aiosmtpd --nosetuid --listen "127.0.0.1:$smtp_port" --class aiosmtpd.handlers.Mailbox "$work/mails"
wait_for "the mail" has_mails 1
expect "the recipients" "X-RcptTo: ana@example.org" "$(headers "$job" | grep ^X-RcptTo)"
expect "the subject" "Hodei job $name (${job: -8}): Failed" "$(subject "$job")"
expect "headers with the job's name unencoded" 0 "$(headers "$job" | grep --count bob)"
expect_like "the body" "job $name failed: exit code 1*hodei-node job get $job*" "$(body "$job")"

say "==> mail for work from Python"
printf 'name = "ci"\njobs.a.run = "true"\n' > "$work/ci.toml"
pipeline=$(PYTHONPATH=node/python python3 -B - "$work/ci.toml" <<'END'
import sys, hodei

with hodei.connect() as cluster:
    cluster.run("true", notify="failure").wait()
    cluster.run("true", notify=True).wait()
    pipeline = cluster.run_pipeline(sys.argv[1], notify=True)
    pipeline.wait()
    print(pipeline.id.removeprefix("pipe_"))
END
)
wait_for "the pipeline's mail" mail_about "$pipeline"
wait_for "one more mail, for the second job" has_mails 3
expect_in "a plain name in the subject" "Subject: Hodei pipeline ci (${pipeline: -8}): Succeeded" "$(headers "$pipeline")"
expect_like "the body" "pipeline ci succeeded*hodei-node pipeline get $pipeline*" "$(body "$pipeline")"

say "==> input that mail rejects"
rejection() { ! deploy/alerts/mail <<< "$1" 2>&1 || echo accepted; }
expect_in "an alert" "not for [alerts]" "$(rejection '{"event": "test"}')"
expect_in "two lines as an address" "invalid email" "$(rejection '{"kind": "job", "email": "a@example.org\nb@example.org"}')"
