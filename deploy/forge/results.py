"""The result of a run, in the words of a status."""

import time

from cluster import Cluster
from runs import Run
from settings import Settings
from statuses import Result
from transport import Json

# A shorter wait, such as for a new container, is not worth a status.
LONG_WAIT_MS = 60_000


class Results:
    def __init__(self, cluster: Cluster, settings: Settings) -> None:
        self.cluster = cluster
        self.settings = settings

    def url(self, run: Run | None) -> str:
        page = f"pipelines/{run.id}" if run else f"schedules/{self.settings.schedule}"
        return f"{self.settings.dashboard}/#/{page}"

    def of(self, run: Run) -> Result:
        url = self.url(run)
        if run.rejection:
            return Result("rejected", run.rejection, url)
        if run.status == "CANCELLED":
            return Result("cancelled", cancel_reason(self.cluster.jobs(run.id)), url)
        if run.status == "COMPLETED":
            return Result("succeeded", self.warnings_text(run), url)
        if run.status == "FAILED":
            parts = (failed_names(self.cluster.jobs(run.id)), self.warnings_text(run))
            return Result("failed", "; ".join(part for part in parts if part), url)

        reason = self.wait_reason(run)
        return Result("waiting", reason, url) if reason else Result("running", self.warnings_text(run), url)

    def warnings_text(self, run: Run) -> str:
        count = len((self.cluster.pipeline(run.id) or {}).get("warnings", []))
        return {0: "", 1: "1 warning"}.get(count, f"{count} warnings")

    def wait_reason(self, run: Run) -> str:
        """Why none of a run's jobs is running. Empty if one is, or may start soon."""
        jobs = self.cluster.unfinished_jobs(run.id)
        if any(job["status"] != "PENDING" for job in jobs):
            return ""

        is_long = time.time() * 1000 - run.updated_at > LONG_WAIT_MS
        blocked = [job for job in jobs if is_long or job["summary"]["fits_nothing"]]
        if not blocked:
            return ""

        job = min(blocked, key=lambda job: (bool(job["open_needs"]), job["name"]))
        return f"{job['name']}: {blocker_text(job['summary'], self.cluster.pool_verdicts(job['id']))}"


def blocker_text(summary: Json, pools: list[Json]) -> str:
    """Why a job waits. If it fits nothing, the verdicts on the pools can be more precise than its summary."""
    if summary["fits_nothing"] and pools:
        missing = [pool["pool"] for pool in pools if pool["verdict"] == "missing"]
        if missing:
            return f"there is no pool {missing[0]}"
        if all(pool["verdict"] == "other_images" for pool in pools):
            return "it fits no worker, and names no image that a pool serves"
    return str(summary["reason"])


def cancel_reason(jobs: list[Json]) -> str:
    reasons = (job["reason"] for job in jobs if job["reason"] and job["reason"]["kind"] == "cancelled")
    return next((reason["message"] for reason in reasons if reason.get("message")), "")


def failed_names(jobs: list[Json]) -> str:
    return ", ".join(sorted(job["name"] for job in jobs if job["status"] in ("FAILED", "TIMEOUT") and not job["allowed_failure"]))
