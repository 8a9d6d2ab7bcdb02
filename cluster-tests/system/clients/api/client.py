"""Uses a Python client that openapi-python-client generated from docs/openapi.json, against a node with a worker.

usage: client.py URL KEY DOCUMENT, with the folder of the client in PYTHONPATH
"""

import datetime
import json
import sys
import uuid

import jsonschema_rs
from hodei_client import AuthenticatedClient
from hodei_client.api.events import get_events
from hodei_client.api.jobs import get_jobs, get_jobs_id, post_jobs, post_jobs_check, post_jobs_id_cancel, post_jobs_id_retry
from hodei_client.api.keys import delete_keys_id, post_keys
from hodei_client.api.logs import get_executions_id_logs_lines, get_jobs_id_logs_stream, post_executions_id_logs_download
from hodei_client.api.workers import get_workers
from hodei_client.models import Cancel, Error, Job, JobFile, NewJob, NewKey

url, key, path = sys.argv[1:]
client = AuthenticatedClient(base_url=url, token=key, raise_on_unexpected_status=True)


def submit(**fields) -> Job:
    job = post_jobs.sync(client=client, body=NewJob.from_dict(fields))
    assert isinstance(job, Job), job
    return job


# A job with all kinds of values, followed to its end.
job = submit(
    command="echo one; echo two >&2; exit 3",
    name="python",
    labels={"team": "web"},
    spec={
        "timeout": "1h30m",
        "retry": {"failure": 1, "backoff_initial": "1ms"},
        "resources": {"cpu_cores": 0.5, "memory_mb": "64M"},
        "preferences": [{"attribute": "architecture", "operator": "=", "value": "x86_64", "weight": 1}],
    },
)
assert isinstance(job.created_at, datetime.datetime) and job.spec.timeout == "1h30m", job
events = get_jobs_id_logs_stream.sync(job.id, client=client)
assert "id: 2.end" in events, events
job = get_jobs_id.sync(job.id, client=client)
assert (job.status, job.reason.exit_code, len(job.attempts)) == ("FAILED", 3, 2), job

output = post_executions_id_logs_download.sync(job.execution.id, client=client)
assert sorted(output.payload.read().split()) == [b"one", b"two"], output
lines = get_executions_id_logs_lines.sync(job.execution.id, client=client, limit=1)
assert (len(lines.items), lines.next_cursor) == (1, "2"), lines

# Lists, in pages.
page = get_jobs.sync(client=client, limit=1, label="team=web")
assert [listed.id for listed in page.items] == [job.id], page
again = post_jobs_id_retry.sync(job.id, client=client, idempotency_key=job.id)
assert again.retry_of == job.id, again
assert get_workers.sync(client=client).items[0].details.capacity.slots > 0
assert get_events.sync(client=client, kind="job", limit=2).next_cursor

# What waits is cancelled.
waiting = submit(command="true", spec=JobFile.from_dict({"resources": {"cpu_cores": 1000}}).to_dict())
why = post_jobs_check.sync(client=client, body=NewJob.from_dict({"command": "true", "spec": {"resources": {"gpu": 99}}}))
assert why.standing == "not_submitted", why
assert post_jobs_id_cancel.sync(waiting.id, client=client, body=Cancel(reason="no need")).status == "CANCELLED"

# Errors say what is wrong.
wrong = post_jobs.sync(client=client, body=NewJob(command="true", name="n" * 129))
assert isinstance(wrong, Error) and wrong.details.field == "name", wrong
unknown = get_jobs_id.sync(f"job_{uuid.uuid4()}", client=client)
assert isinstance(unknown, Error) and unknown.error == "NOT_FOUND", unknown

created = post_keys.sync(client=client, body=NewKey.from_dict({"name": "mine", "scope": "read", "ttl": "1h"}))
assert delete_keys_id.sync_detailed(created.id, client=client).status_code == 204

# Every answer is as the document says.
document = json.load(open(path))
worker = get_workers.sync(client=client).items[0].id
array = submit(command="true", spec=JobFile.from_dict({"array": {"count": 2}}).to_dict())
ids = {"jobs": job.id, "executions": job.execution.id, "workers": worker}
# These logs need a provider or a Docker engine, and this cluster has neither.
refusals = {
    "/api/v1/workers/{id}/logs": (409, "has no provider"),
    "/api/v1/jobs/{id}/services/{name}/logs": (400, "expected a job with services"),
}
checked = 0
for route, operations in document["paths"].items():
    schema = operations.get("get", {}).get("responses", {}).get("200", {}).get("content", {}).get("application/json")
    noun = route.split("/")[3]
    query = {"metric": "hodei_jobs"} if route.endswith(("/series", "/aggregated")) else {"q": "o"} if "search" in route else {}
    if route == "/api/v1/logs":
        query = {"job": job.id}
    if not schema or ("{" in route and noun not in ids):
        continue
    named = array.id if route.endswith("/tasks") else ids.get(noun, "")
    answer = client.get_httpx_client().get(route.replace("{id}", named), params=query)
    if route in refusals:
        status, message = refusals[route]
        assert answer.status_code == status and message in answer.text, f"{route}: {answer.text}"
        schema = operations["get"]["responses"]["default"]["content"]["application/json"]
    else:
        assert answer.status_code == 200, f"{route}: {answer.text}"
    whole = {**schema["schema"], "components": document["components"]}
    jsonschema_rs.Draft202012Validator(whole, validate_formats=True).validate(answer.json())
    checked += 1
print(f"Python: the client works, and {checked} answers are as the document says")
