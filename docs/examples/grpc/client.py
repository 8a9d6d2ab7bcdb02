"""Runs a job over gRPC and prints its output. usage: client.py HOST:PORT IDENTITY_DIRECTORY"""

import sys
import uuid
from pathlib import Path

import grpc
from grpc_status import rpc_status

from hodei.v1 import common_pb2, job_pb2, job_pb2_grpc, log_pb2, log_pb2_grpc

server, identity = sys.argv[1:]
ca, key, cert = (Path(identity, f"{name}.pem").read_bytes() for name in ("ca", "key", "cert"))
channel = grpc.secure_channel(server, grpc.ssl_channel_credentials(ca, key, cert))
jobs = job_pb2_grpc.JobExecutionServiceStub(channel)
logs = log_pb2_grpc.LogStreamServiceStub(channel)

shell = job_pb2.Shell(cmd="echo", args=["hello"])
spec = job_pb2.JobSpec(command=job_pb2.Command(shell=shell))
try:
    job = jobs.QueueJob(job_pb2.QueueJobRequest(id=str(uuid.uuid4()), spec=spec), timeout=10).id
    selector = common_pb2.JobSelector(text=job)
    for event in logs.SubscribeLogs(log_pb2.SubscribeLogsRequest(job=selector, follow=True)):
        sys.stdout.buffer.write(event.batch.data)
except grpc.RpcError as error:
    detail = common_pb2.ErrorDetail()
    status = rpc_status.from_call(error)
    if status and status.details:
        status.details[0].Unpack(detail)
    sys.exit(f"{error.details()} (code {detail.code!r}, certainly not done: {detail.not_done})")
