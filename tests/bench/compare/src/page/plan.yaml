# The measurements of `compare --page`, and the tables that show them.

runs:
  kubernetes: { groups: [Kubernetes], members: 3 }
  kubernetes-installed: { groups: [Kubernetes], members: 3, is_installed: true }
  kubernetes-steady: { groups: [KubernetesSteady], members: 3, pairs_max: 2 }
  kubernetes-syncs: { groups: [KubernetesSyncs], members: 3, is_installed: true, pairs_max: 1 }
  kubernetes-tls: { groups: [Kubernetes], members: 3, has_tls: true, pairs_max: 1 }
  faults: { groups: [Faults], members: 3, pairs_max: 2 }
  failover: { groups: [Failover], members: 3, is_installed: true, pairs_max: 1 }
  put: { groups: [Put], members: 3, pairs_max: 2 }
  latency: { groups: [PutLatency], members: 3, is_installed: true }
  get: { groups: [Get], members: 3, pairs_max: 2 }
  rate-leader-put: { groups: [BenchLeaderPut], members: 3, is_installed: true, pairs_max: 2 }
  rate-put: { groups: [BenchPut], members: 3, is_installed: true, pairs_max: 2 }
  rate-range: { groups: [BenchRange], members: 3, is_installed: true, pairs_max: 2 }
  rate-serializable: { groups: [BenchSerializable], members: 3, is_installed: true, pairs_max: 2 }
  rate-stm: { groups: [BenchStm], members: 3, is_installed: true, pairs_max: 2 }
  rate-keep-alive: { groups: [BenchKeepAlive], members: 3, is_installed: true, pairs_max: 2 }
  rate-lone-put: { groups: [BenchLonePut], members: 3, is_installed: true, pairs_max: 2 }
  rate-lone-range: { groups: [BenchLoneRange], members: 3, is_installed: true, pairs_max: 2 }
  rate-range-stream: { groups: [BenchRangeStream], members: 3, is_installed: true, pairs_max: 2 }
  rate-gateway-put: { groups: [GatewayPut], members: 3, is_installed: true, pairs_max: 2 }
  rate-gateway-range: { groups: [GatewayRange], members: 3, is_installed: true, pairs_max: 2 }
  rate-watch: { groups: [BenchWatch], members: 3, is_installed: true, pairs_max: 2 }
  rate-node-leases: { groups: [NodeLeases], members: 3, is_installed: true, pairs_max: 2 }
  greedy: { groups: [Greedy], members: 3, pairs_max: 2 }
  fan-out: { groups: [FanOut], members: 1, pairs_max: 2 }
  million: { groups: [Memory, Recovery, Count], members: 1, is_installed: true, pairs_max: 1 }
  written: { groups: [BytesWritten], members: 1, pairs_max: 1 }
  syncs: { groups: [Syncs], members: 1 }
  objects: { groups: [List, Backup, Restore, CatchUp], members: 1, is_installed: true }
  objects-4000: { groups: [Restore], members: 1, objects: 400000, object_bytes: 4000, pairs_max: 2 }
  archive: { groups: [Archive], members: 1, is_alone: true }
  1-gb: { groups: [Growth], members: 1, pairs_max: 1 }
  1m-keys: { groups: [Growth], members: 1, objects: 1000000, object_bytes: 256, pairs_max: 1 }
  # At 10 GB, each compaction of etcd takes minutes.
  10-gb: { groups: [Growth], members: 1, objects: 3000000, is_alone: true }
  10m-keys: { groups: [Growth], members: 1, objects: 10000000, object_bytes: 256, is_alone: true }
  pods: { groups: [Pods], members: 1, objects: 333000, pairs_max: 1 }
  pods-uncompressed: { groups: [PodsUncompressed], members: 1, objects: 100000, pairs_max: 1 }
  pods-catch-up: { groups: [PodsCatchUp], members: 1, objects: 33000, pairs_max: 1 }
  pods-replacement: { groups: [PodsReplacement], members: 3, objects: 100000, pairs_max: 1 }
  pods-sustained: { groups: [PodsSustained], members: 1, objects: 1000000, is_alone: true }

# Each row has a label, a run, a figure and its unit. Tables with one heading stand in their order on the page.
tables:
  - heading: Under kube-apiserver
    ratios:
      - &cpu ["CPU under `kube-apiserver`", kubernetes-installed, api_server_cpu, s]
      - &memory ["anonymous memory under `kube-apiserver`", kubernetes-installed, api_server_anonymous, MiB]
      - [resident memory, kubernetes-installed, api_server_resident, MiB]
  - heading: Under kube-apiserver
    ratios:
      - [CPU with profile-guided optimization, kubernetes, api_server_cpu, s]
      - [the same with TLS, kubernetes-tls, api_server_cpu, s]
      - [CPU per minute at 40 writes a second, kubernetes-steady, steady_cpu, s]
      - &syncs ["syncs under `kube-apiserver`", kubernetes-syncs, api_server_syncs, ""]
  - heading: One of three members fails
    columns: [[Quorate, faults, ours], [etcd, faults, etcd]]
    values:
      - ["each member restarts in turn: failed", Restarts.Failed, ""]
      - ["`kill -9` of the leader: failed", KilledLeader.Failed, ""]
      - ["the same: longest wait", KilledLeader.LongestWait, s]
      - ["a follower is cut off from its peers: failed", CutFollower.Failed, ""]
      - ["the same: slower than 2 s", CutFollower.Slow, ""]
      - ["the leader is cut off from its peers: failed", CutLeader.Failed, ""]
      - ["the same: slower than 2 s", CutLeader.Slow, ""]
      - ["a follower is frozen by SIGSTOP: failed", FrozenFollower.Failed, ""]
      - ["the same: slower than 2 s", FrozenFollower.Slow, ""]
  - heading: One of three members fails
    ratios:
      - &pause ["pause after the leader is killed, mean of 10 kills", failover, killed_gap, s]
      - [longest pause in 20 stops of the leader by SIGTERM, failover, stopped_gap, s]
  - heading: Rates of small requests
    ratios:
      - ["puts to the leader", rate-leader-put, rate, a second]
      - ["puts to all members", rate-put, rate, a second]
      - ["linearizable gets", rate-range, rate, a second]
      - ["serializable gets", rate-serializable, rate, a second]
      - ["transactions of `stm`", rate-stm, rate, a second]
      - ["lease renewals", rate-keep-alive, rate, a second]
      - ["puts of one client", rate-lone-put, rate, a second]
      - ["linearizable gets of one client", rate-lone-range, rate, a second]
      - ["streamed ranges of 1,000 keys", rate-range-stream, rate, a second]
      - ["puts in JSON", rate-gateway-put, rate, a second]
      - ["linearizable gets in JSON", rate-gateway-range, rate, a second]
      - ["updates of Leases, of 13,000 that are due", rate-node-leases, rate, a second]
  - heading: Three members
    ratios:
      - ["CPU of 10,000 puts", put, put_cpu, s]
      - &latency ["median latency of a put, one client", latency, lone_p50, µs]
      - [CPU per linearizable get, get, get_cpu, µs]
  - heading: One member
    ratios:
      - ["CPU per event for 10,000 watchers of one prefix", fan-out, fan_out_cpu, µs]
      - [latency of counting a million keys during writes, million, count_now, µs]
      - ["memory with a million keys, a minute after loading", million, loaded, MiB]
      - &start ["time from `kill -9` to the first read, a million keys", million, start, s]
  - heading: Disk writes
    ratios:
      - ["bytes written per put, 256 clients", written, written_256_many, B]
      - ["bytes written per put of 1 KiB, 256 clients", written, written_1k_many, B]
      - ["bytes written per put, one client", written, written_256_one, B]
      - ["syncs for 1,000 puts, one client", syncs, syncs_of_1, ""]
      - ["syncs for 20,000 puts, 256 clients", syncs, syncs_of_256, ""]
  - heading: A greedy client
    ratios:
      - [p99 of a put beside the lists, greedy, listed_put, ms]
      - [peak memory of the leader meanwhile, greedy, listed_memory, MiB]
      - [p99 of a put beside the puts, greedy, written_put, ms]
      - ["time of 10,000 large puts", greedy, write_flood_time, s]
  - heading: Ten times the store
    columns:
      - ["etcd, 1 GB", 1-gb, etcd]
      - [1 GB, 1-gb, ours]
      - [10 GB, 10-gb, ours]
      - ["etcd, 1M keys", 1m-keys, etcd]
      - [1M keys, 1m-keys, ours]
      - [10M keys, 10m-keys, ours]
    values:
      - ["compaction of 1,000 changes, mean of up to 20: CPU", compaction_cpu, ms]
      - ["first compaction after a start: CPU", first_compaction_cpu, ms]
      - ["mix: put p99", mix_put_p99, ms]
      - ["mix: memory", mix_memory_mib, MiB]
      - ["start after `kill -9`", compacted_start, s]
      - [uncached list of 500, cold_list, ms]
  - heading: Kubernetes' largest clusters
    ratios:
      - [state store with compression, pods, pods_store, MiB]
      - [p99 of an update, pods, pods_p99, ms]
      - [CPU per update, pods, pods_cpu, µs]
      - [bytes written per update, pods, pods_written, KB]
      - [peak of anonymous memory, pods, pods_memory, MiB]
      - [CPU per page of 500 Pods, pods, pods_list_cpu, ms]
      - [p99 of an update during a compaction of uncached rows, pods, pods_compaction_p99, ms]
      - ["p99 of the watcher's lag in a flood of 10,000 updates", pods, pods_watcher_p99, ms]
      - [time of a backup of the Pods, pods, pods_backup, s]
      - [time of its restore, pods, pods_restore, s]
  - heading: Kubernetes' largest clusters
    ratios:
      - [state store without compression, pods-uncompressed, plain_pods_store, MiB]
      - ["state store of encrypted Pods, with compression", pods-uncompressed, encrypted_pods_store, MiB]
  - heading: A store like a cluster's
    ratios:
      - &backup [time of a backup, objects, backup_time, s]
      - [time of a restore, objects, restore_time, s]
      - &restore [CPU of a restore, objects, restore_cpu, s]
      - [syncs of a restore, objects, restore_syncs, ""]
      - [time until a new member has all objects, objects, join_time, s]
      - [CPU of both members meanwhile, objects, join_cpu, s]
      - [CPU per range of 500 objects, objects, list_cpu, µs]
      - &store [state store, objects, store_mib, MiB]
  - heading: A store like a cluster's
    ratios:
      - ["state store after restoring values of 4,000 B", objects-4000, restored_mib, MiB]

# The tables of docs/contributing/measurements.md. A row that etcd wins belongs in `tables`.
details:
  - heading: CPU and latency of small requests
    ratios:
      - ["CPU: puts to the leader", rate-leader-put, request_cpu, µs]
      - ["CPU: puts to all members", rate-put, request_cpu, µs]
      - ["CPU: linearizable gets", rate-range, request_cpu, µs]
      - ["CPU: serializable gets", rate-serializable, request_cpu, µs]
      - ["CPU: transactions of `stm`", rate-stm, request_cpu, µs]
      - ["CPU: lease renewals", rate-keep-alive, request_cpu, µs]
      - ["CPU: puts of one client", rate-lone-put, request_cpu, µs]
      - ["CPU: linearizable gets of one client", rate-lone-range, request_cpu, µs]
      - ["CPU: streamed ranges of 1,000 keys", rate-range-stream, request_cpu, µs]
      - ["CPU: puts in JSON", rate-gateway-put, request_cpu, µs]
      - ["CPU: linearizable gets in JSON", rate-gateway-range, request_cpu, µs]
  - heading: CPU and latency of small requests
    ratios:
      - ["p99: puts to the leader", rate-leader-put, request_p99, ms]
      - ["p99: puts to all members", rate-put, request_p99, ms]
      - ["p99: linearizable gets", rate-range, request_p99, ms]
      - ["p99: serializable gets", rate-serializable, request_p99, ms]
      - ["p99: transactions of `stm`", rate-stm, request_p99, ms]
      - ["p99: lease renewals", rate-keep-alive, request_p99, ms]
      - ["p99: puts of one client", rate-lone-put, request_p99, ms]
      - ["p99: linearizable gets of one client", rate-lone-range, request_p99, ms]
      - ["p99: streamed ranges of 1,000 keys", rate-range-stream, request_p99, ms]
      - ["p99: puts in JSON", rate-gateway-put, request_p99, ms]
      - ["p99: linearizable gets in JSON", rate-gateway-range, request_p99, ms]
  - heading: CPU and latency of small requests
    ratios:
      - [CPU per put with its 100 events, rate-watch, request_cpu, µs]
      - [p99 from a put's response to its event, rate-watch, request_p99, ms]
      - [CPU per update of a Lease, rate-node-leases, request_cpu, µs]
      - [p99 of such an update, rate-node-leases, request_p99, ms]
      - [p99 of their watcher's lag, rate-node-leases, node_watcher_p99, ms]
  - heading: Catch-up with large Pods
    ratios:
      - ["catch-up of a new member with 1 GB, over a link of 20 MB/s", pods-catch-up, pods_catch_up, s]
      - [catch-up of a killed leader's replacement with 3 GB, pods-replacement, replacement_time, s]
      - [failed updates from the kill to the replacement, pods-replacement, replacement_failed, ""]
      - [longest update meanwhile, pods-replacement, replacement_longest, ms]
  - heading: Thirty gigabytes of Pods
    columns: [[Quorate, pods-sustained, ours]]
    values:
      - [failed updates, sustained_failed, ""]
      - [p99 of an update, sustained_p99, ms]
      - [longest update, sustained_longest, ms]
      - [p99 of the watcher's lag, sustained_watcher_p99, ms]
      - [longest compaction, sustained_compaction, s]
      - [state store after 5 minutes, sustained_store_5, MiB]
      - [state store after 10 minutes, sustained_store_10, MiB]
      - [state store after 15 minutes, sustained_store_15, MiB]
      - [peak of anonymous memory, sustained_memory, MiB]
      - ["time from `kill -9` to the first read", sustained_start, s]
  - heading: Continuous backups
    columns: [[Quorate, archive, ours]]
    values:
      - [largest lag of the archive, archive_lag_s, s]
      - [peak resident memory of the archiver, archiver_peak_mib, MiB]
      - [put p99 without the archiver, steady_p99_us, µs]
      - [put p99 with the archiver on the same machine, followed_p99_us, µs]
      - [time to restore a million revisions, replay, s]

# The table of the README, and the picture.
headlines: [*cpu, *memory, *syncs, *pause, *latency, *start, *backup, *restore, *store]
