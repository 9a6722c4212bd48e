# A rule for `run.py`. Many people alert on slow commits at 100 ms, below the threshold of etcd's mixin.
groups:
  - name: strict-commits
    rules:
      - alert: EtcdCommitsAbove100ms
        expr: >-
          0.1 < histogram_quantile(0.99, sum by (instance, le)
          (rate(etcd_disk_backend_commit_duration_seconds_bucket{job=~".*etcd.*"}[5m])))
        for: 1m
