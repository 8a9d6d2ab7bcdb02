"""Posts the results of a repository's runs. It asks the forge about a commit only if a result differs from the record."""

from dataclasses import replace

from errors import Failures, RefusedStatusError, UnknownCommitError
from events import Build, ref_name
from forge import Forge
from record import Record, Report
from results import Results
from runs import Run
from statuses import Result, missing_statuses, without_run


class Reporter:
    def __init__(self, repo: str, forge: Forge, results: Results, record: Record, failures: Failures) -> None:
        self.repo = repo
        self.forge = forge
        self.results = results
        self.record = record
        self.failures = failures

    def add(self, build: Build, result: Result | None = None) -> None:
        """Has a commit reported. `result` stands in for a run that is missing by then."""
        report = self.record.reports.setdefault(key_of(build), Report())
        report.is_posted = False
        if result:
            report.results[build.ref] = result

    def update(self, runs: list[Run], queued: dict[Build, Result]) -> None:
        """Copies the current results into the record, where they outlast an outage of the forge."""
        reports = self.record.reports
        changed = [run.build for run in runs if run.is_live or run.updated_at > self.record.reported_until]
        for build in [*changed, *queued]:
            reports.setdefault(key_of(build), Report())

        # The retry of a rejection only asks for another submission.
        verdicts = [run for run in runs if not run.is_changed and not (run.is_retry and run.rejection)]
        newest_runs = {replace(run.build, request=""): run for run in verdicts if key_of(run.build) in reports}
        current = {build: self.results.of(run) for build, run in newest_runs.items()} | queued

        for key, report in reports.items():
            results = {ref: without_run(result) for ref, result in report.results.items()}
            results |= {build.ref: result for build, result in current.items() if key_of(build) == key}
            reports[key] = Report(results, report.is_posted and results == report.results)
        self.record.reported_until = max([self.record.reported_until, *(run.updated_at for run in runs)])

    def post_all(self, runs: list[Run]) -> None:
        live = {key_of(run.build) for run in runs if run.is_live}
        for key, report in list(self.record.reports.items()):
            event, commit = key.split()
            if not report.is_posted:
                with self.failures.catching_for_commit(self.repo, commit):
                    self.post(event, commit, report)

            is_final = key not in live and not any(result.is_pending for result in report.results.values())
            if report.is_posted and is_final:
                del self.record.reports[key]

    def post(self, event: str, commit: str, report: Report) -> None:
        results = {ref_name(ref): result for ref, result in report.results.items()}
        existing = [ref_name(ref) for ref in self.record.heads]
        try:
            for status in missing_statuses(self.forge.history(event, commit), results, existing):
                self.forge.post(event, commit, status)
                print(f"{self.repo} {commit[:10]} {status.description}")
        except UnknownCommitError:
            if any(head.commit == commit for head in self.record.heads.values()):
                raise
        except RefusedStatusError as error:
            self.failures.add(self.repo, f"commit {commit[:10]}", str(error))
        report.is_posted = True


def key_of(build: Build) -> str:
    return f"{build.event} {build.commit}"
