groups:
  - name: hodei
    rules:
      - alert: HodeiNoLeader
        expr: (sum(hodei_raft_leader) or vector(0)) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: No node leads. Running jobs continue, new ones do not start.

      - alert: HodeiNodeDown
        expr: up{job="hodei"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer."

      # Held jobs do not count. The age alone says little, because a job that was held and released is old from the start.
      - alert: HodeiQueueStuck
        expr: max(hodei_queue_oldest_seconds) > 0 and sum(increase(hodei_job_wait_seconds_count[5m])) == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Jobs wait, and none has started for 15 minutes. `hodei-node queue` says why.

      - alert: HodeiJobsFail
        expr: >-
          sum(increase(hodei_jobs_ended_total{state=~"failed|timeout"}[15m]))
          / sum(increase(hodei_jobs_ended_total{state!="cancelled"}[15m])) > 0.2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the jobs that ended in the last 15 minutes have failed."

      - alert: HodeiLinesLost
        expr: increase(hodei_log_lost_lines_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "Output of jobs was lost before it reached {{ $labels.instance }}."

      - alert: HodeiDiskFull
        expr: hodei_disk_free_bytes / hodei_disk_size_bytes < 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanizePercentage }} of its disk left."

      - alert: HodeiSlowFsync
        expr: histogram_quantile(0.99, rate(hodei_fsync_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "One in a hundred syncs of the Raft log on {{ $labels.instance }} takes {{ $value | humanizeDuration }}."

      - alert: HodeiScheduleFails
        expr: max by (health) (hodei_schedules{health!~"ok|paused"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Schedules with the health {{ $labels.health }}: {{ $value }}. `hodei-node doctor` names them."

      # Drained workers, and those that a pool has released, do not count.
      - alert: HodeiWorkersUnavailable
        expr: max(hodei_findings{code="workers_unavailable"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Some workers cannot take jobs. `hodei-node doctor` names them."

      # What `hodei-node doctor` lists. Each node has the whole list.
      - alert: HodeiNeedsAttention
        expr: max by (code, severity) (hodei_findings{severity!="notice", code!~"schedule_(failed|refused|overdue|blocked|owner_revoked)|workers_unavailable"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.code }}: `hodei-node doctor` says what to do."

      # Nodes renew their certificates every day, for 90 days each.
      - alert: HodeiCertificateEnds
        expr: hodei_certificate_expiry_seconds < 30 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The certificate of kind {{ $labels.kind }} on {{ $labels.instance }} expires in {{ $value | humanizeDuration }}."
