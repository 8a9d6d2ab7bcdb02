"""The forge bridge: builds pushes, tags, pull requests and requests, and reports the results as commit statuses.

A schedule runs this program through forge.yaml, one poll at a time. It needs Python 3.10 and Git 2.31. For each repository, a poll

    1. loads what earlier polls have handled                      record.py
    2. lists the refs, the pull requests and the requests         remote.py, pulls.py, build_requests.py
    3. decides which of them to build                             poll.py
    4. submits a run for each, or a run that shows the rejection  submitter.py
    5. posts the results that have changed                        reporter.py, results.py, statuses.py

A poll acts first and records afterwards. If it is killed in between, the next poll finds the unrecorded runs by their labels.
"""

import os
import sys

from build_requests import BuildRequests
from cluster import Cluster
from errors import Failures
from forge import Forge, RateLimit
from poll import RepositoryPoll
from record import RecordStore
from remote import Remote
from settings import Settings, read_settings


def poll_all(settings: Settings, failures: Failures) -> None:
    cluster = Cluster(settings)
    cluster.check_rights()

    stores = []
    for repo in settings.repos:
        with failures.catching(repo):
            stores.append(RecordStore(cluster, settings, repo))
    if any(store.is_new for store in stores):
        cluster.check_feature_level()

    requests = BuildRequests(cluster, settings)
    with failures.catching("requests"):
        requests.load()

    # The limit belongs to the token, which all repositories share.
    rate_limit = RateLimit(max((store.record.api_resumes_at for store in stores), default=0))
    for store in stores:
        forge = Forge(settings, store.repo, rate_limit)
        with failures.catching(store.repo):
            RepositoryPoll(settings, cluster, forge, Remote(settings, store.repo), store, failures).run(requests)


def main() -> int:
    failures = Failures()
    with failures.catching():
        poll_all(read_settings(os.environ), failures)
    return 1 if failures.count else 0


if __name__ == "__main__":
    sys.exit(main())
