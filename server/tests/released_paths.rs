//! Imports each public path that release 0.1 (164a0e3) has in the server and the protocols. The test passes if it compiles.
//!
//! Later releases hide some of these paths, so `.ci/semver` does not see them. To move an item, keep its path by a `pub use`.
#![allow(unused_imports, reason = "the imports are the test")]

macro_rules! paths {
    ($($module:ident)::+: $($name:ident),+) => {
        const _: () = {
            use $($module)::+::{$($name),+};
        };
    };
}

paths!(quorate_proto: Codec, DESCRIPTORS);
paths!(quorate_proto::authpb: Permission, Role, User, UserAddOptions);
paths!(quorate_proto::authpb::permission: Type);
paths!(quorate_proto::etcdserverpb: AlarmMember, AlarmRequest, AlarmResponse, AlarmType, AuthDisableRequest,
    AuthDisableResponse, AuthEnableRequest, AuthEnableResponse, AuthRoleAddRequest, AuthRoleAddResponse,
    AuthRoleDeleteRequest, AuthRoleDeleteResponse, AuthRoleGetRequest, AuthRoleGetResponse,
    AuthRoleGrantPermissionRequest, AuthRoleGrantPermissionResponse, AuthRoleListRequest, AuthRoleListResponse,
    AuthRoleRevokePermissionRequest, AuthRoleRevokePermissionResponse, AuthStatusRequest, AuthStatusResponse,
    AuthUserAddRequest, AuthUserAddResponse, AuthUserChangePasswordRequest, AuthUserChangePasswordResponse,
    AuthUserDeleteRequest, AuthUserDeleteResponse, AuthUserGetRequest, AuthUserGetResponse, AuthUserGrantRoleRequest,
    AuthUserGrantRoleResponse, AuthUserListRequest, AuthUserListResponse, AuthUserRevokeRoleRequest,
    AuthUserRevokeRoleResponse, AuthenticateRequest, AuthenticateResponse, CompactionRequest, CompactionResponse,
    Compare, DefragmentRequest, DefragmentResponse, DeleteRangeRequest, DeleteRangeResponse, DowngradeInfo,
    DowngradeRequest, DowngradeResponse, DowngradeVersionTestRequest, EmptyResponse, HashKvRequest, HashKvResponse,
    HashRequest, HashResponse, InternalAuthenticateRequest, InternalRaftRequest, LeaseCheckpoint,
    LeaseCheckpointRequest, LeaseCheckpointResponse, LeaseExpireRequest, LeaseGrantRequest, LeaseGrantResponse,
    LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest,
    LeaseRevokeResponse, LeaseStatus, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, Member, MemberAddRequest,
    MemberAddResponse, MemberListRequest, MemberListResponse, MemberPromoteRequest, MemberPromoteResponse,
    MemberRemoveRequest, MemberRemoveResponse, MemberUpdateRequest, MemberUpdateResponse, Metadata, MoveLeaderRequest,
    MoveLeaderResponse, PutRequest, PutResponse, RangeRequest, RangeResponse, RangeStreamResponse, RequestHeader,
    RequestOp, ResponseHeader, ResponseOp, SnapshotRequest, SnapshotResponse, StatusRequest, StatusResponse, TxnRequest,
    TxnResponse, WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse);
paths!(quorate_proto::etcdserverpb::alarm_request: AlarmAction);
paths!(quorate_proto::etcdserverpb::auth_client: AuthClient);
paths!(quorate_proto::etcdserverpb::auth_server: Auth, AuthServer, SERVICE_NAME);
paths!(quorate_proto::etcdserverpb::cluster_client: ClusterClient);
paths!(quorate_proto::etcdserverpb::cluster_server: Cluster, ClusterServer, SERVICE_NAME);
paths!(quorate_proto::etcdserverpb::compare: CompareResult, CompareTarget, TargetUnion);
paths!(quorate_proto::etcdserverpb::downgrade_request: DowngradeAction);
paths!(quorate_proto::etcdserverpb::kv_client: KvClient);
paths!(quorate_proto::etcdserverpb::kv_server: Kv, KvServer, SERVICE_NAME);
paths!(quorate_proto::etcdserverpb::lease_client: LeaseClient);
paths!(quorate_proto::etcdserverpb::lease_server: Lease, LeaseServer, SERVICE_NAME);
paths!(quorate_proto::etcdserverpb::maintenance_client: MaintenanceClient);
paths!(quorate_proto::etcdserverpb::maintenance_server: Maintenance, MaintenanceServer, SERVICE_NAME);
paths!(quorate_proto::etcdserverpb::range_request: SortOrder, SortTarget);
paths!(quorate_proto::etcdserverpb::request_op: Request);
paths!(quorate_proto::etcdserverpb::response_op: Response);
paths!(quorate_proto::etcdserverpb::watch_client: WatchClient);
paths!(quorate_proto::etcdserverpb::watch_create_request: FilterType);
paths!(quorate_proto::etcdserverpb::watch_request: RequestUnion);
paths!(quorate_proto::etcdserverpb::watch_server: SERVICE_NAME, Watch, WatchServer);
paths!(quorate_proto::grpc_health: HealthCheckRequest, HealthCheckResponse, HealthListRequest, HealthListResponse);
paths!(quorate_proto::grpc_health::health_check_response: ServingStatus);
paths!(quorate_proto::grpc_health::health_client: HealthClient);
paths!(quorate_proto::grpc_health::health_server: Health, HealthServer, SERVICE_NAME);
paths!(quorate_proto::leasepb: Lease);
paths!(quorate_proto::membershippb: Attributes, ClusterMemberAttrSetRequest, ClusterVersionSetRequest,
    DowngradeInfoSetRequest, Member, RaftAttributes);
paths!(quorate_proto::mvccpb: Event, KeyValue);
paths!(quorate_proto::mvccpb::event: EventType);
paths!(quorate_proto::quoratepb: AskReply, AskRequest, ChangeRefusal, Failure, Greeting, HashAnswer, LeaseAnswer,
    LeaseQuestion, ListMembersReply, ListMembersRequest, MemberList, PingReply, PingRequest, RaftReply, RaftRequest,
    StateHead, StateRecord, StateReply, StateRequest, StateRow);
paths!(quorate_proto::quoratepb::ask_reply: Answer);
paths!(quorate_proto::quoratepb::ask_request: Question);
paths!(quorate_proto::quoratepb::peer_client: PeerClient);
paths!(quorate_proto::quoratepb::peer_server: Peer, PeerServer, SERVICE_NAME);
paths!(quorate_proto::raftpb: ConfChange, ConfChangeType, ConfState, Entry, EntryType, HardState);
paths!(quorate_proto::v3electionpb: CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse,
    ProclaimRequest, ProclaimResponse, ResignRequest, ResignResponse);
paths!(quorate_proto::v3electionpb::election_client: ElectionClient);
paths!(quorate_proto::v3electionpb::election_server: Election, ElectionServer, SERVICE_NAME);
paths!(quorate_proto::v3lockpb: LockRequest, LockResponse, UnlockRequest, UnlockResponse);
paths!(quorate_proto::v3lockpb::lock_client: LockClient);
paths!(quorate_proto::v3lockpb::lock_server: Lock, LockServer, SERVICE_NAME);
paths!(quorate_proto::walpb: Record, Snapshot);
paths!(quorate_server::api: Account, Api, CallTimes, ClientMemory, METHODS, OpenAccount, ReplyBody, services);
paths!(quorate_server::config: AutoCompaction, Config, ConfigError, CorruptionChecks, DEMO, ETCD_CLUSTER_VERSION,
    ETCD_VERSION, FeatureGate, Http2Config, InitialCluster, InitialMember, JoinConfig, LimitConfig, ListenAddr,
    ListenConfig, MemberConfig, MembershipConfig, MonitorConfig, REQUEST_BYTES_MAX, RaftConfig, StorageConfig, Url,
    added_member_id, load, parse_args);
paths!(quorate_server::consensus: ConfChangeError, ConfState, Config, Consensus, ConsensusError, DecodeError, Entry,
    EntryKind, HardState, Message, MessageKind, Progress, ProposeError, ReadIndexError, ReadState, Ready, Recovered,
    SoftState, Status, StepError, TransferError, bootstrap_entries);
paths!(quorate_server::ctl: NAME, args_of, command, run);
paths!(quorate_server::demo: DemoError, end_member_with_demo, run);
paths!(quorate_server::http_server: ConnectionLimit, ConnectionOptions, ListenError, Listener, Router, Services,
    TooFewFiles);
paths!(quorate_server::lease: Cleared, Deadlines, Grant, LEASE_BYTES, Lease, LeaseChange, LeaseCounts, LeaseError,
    Lessor, Renewal, TTL_S_MAX, Timing);
paths!(quorate_server::mvcc: Applied, Bounds, CompactionHold, Compare, CompareRead, CompareResult, CompareTarget,
    Counts, DamagedRow, DeleteRange, Evicted, IndexChunkError, IndexFileRead, KeyRange, KeySpace, LeaseChange, Limits,
    MvccError, Op, Outcome, Put, RangeEnd, RangeQuery, Restorer, Revision, RevisionBounds, Row, RowKey, Rows, RowsError,
    ScanBounds, Sizes, Sort, SortTarget, StoredRevisions, Txn, Unflushed, key_of_row);
paths!(quorate_server::mvcc::read: HashRead, HashResult, History, HistoryRead, LatestRow, PIN_MS_MAX, Pin, RangeRead,
    RangeSummary, ReadError, RecentRows, STEP_BYTES_MAX, STEP_KEYS_MAX, View);
paths!(quorate_server::peer: JoinError, PeerServer, Peers, StateStorage, are_all_new, has_cluster, has_leader, join);
paths!(quorate_server::replica: AutoCompaction, CLUSTER_VERSION, Capture, Committed, Config, Effect, Event, Fatal,
    FlushLimits, LEASES_MAX, LEASE_KEYS_MAX, LeaseConfig, LogLimits, MembershipConfig, Persist, Published, RaftState,
    Recovered, Replica, Reply, RequestError, RequestId, TimeToLive);
paths!(quorate_server::runtime: Assembled, BackgroundWork, BackupRestoreError, Connections, Core, Options, Owner,
    Progress, RecoverError, Recovered, Report, RestoreOptions, Restored, RunError, Running, Salvaged, SegmentJob, Setup,
    Survival, Work, Worker, assemble, recover, restore, salvage, start);
paths!(quorate_server::runtime::handle: Answer, ApplyError, Asked, Batch, Capture, ChangeError, Committed, Defragmented,
    Handle, Hash, LogSync, OwnerQueue, Parts, PeerNetwork, Question, QueueError, Replies, Request, RequestError,
    Response, Status, Stop, TimeToLive, TransferError, Waiter, Watches);
paths!(quorate_server::server: ServerError, run);
paths!(quorate_server::snapshot: NAME, SnapshotError, command, run);
paths!(quorate_server::state_machine: Alarm, AlarmAction, AlarmKind, Application, ApplyError, Command, CommandError,
    ConfChange, ConfChangeKind, FatalError, FlushBatch, Inventory, Member, MembershipError, MetaRecords, Request,
    Response, RestoreError, Restored, StateMachine, Table, TableRow, compare_of, encode, encode_lease, quota_cost_bytes,
    range_query, with_id);
paths!(quorate_server::state_machine::internal: checkpoint, compact, disarm, expire, raise, set_attributes,
    set_cluster_version);
paths!(quorate_server::status_pages: Page, PageSet, StatusPages, page_while_loading);
paths!(quorate_server::storage::backup: Backup, BackupError, DIGEST_BYTES, Image, ImageError, Records);
paths!(quorate_server::storage::data_dir: DataDir, DataDirError, FORMAT, Identity, MadeWith, Survivor);
paths!(quorate_server::storage::data_dir::exit: DATA_LOST, DISK, ETCD, IDENTITY_DAMAGED, LOCKED, LOG_ABSENT,
    LOG_DAMAGED, LOG_FOREIGN, NEWER_FORMAT, NOT_A_FOLDER, NO_PERMISSION, OTHER_CLUSTER, REMOVED, SETTING,
    STATE_DAMAGED);
paths!(quorate_server::storage::flusher: Activity, Flusher, FlusherError, FlusherOptions, Step);
paths!(quorate_server::storage::free_space: DiskMonitor, DiskSpace, FreeSpace, log_full_disks);
paths!(quorate_server::storage::fs: File, FileSystem, OpenMode, SharedFs, is_out_of_files, is_storage_full);
paths!(quorate_server::storage::index_file: CHUNK_BYTES_MAX, Expected, INDEX_FILE_INTERVAL_BYTES, IndexFileError,
    IndexFileHead, IndexFileReader, IndexFileReport, IndexFileWriter, Loaded, RejectReason, Rejected, load_newest);
paths!(quorate_server::storage::os_fs: OsFs, is_open_to_others, open_read_only);
paths!(quorate_server::storage::state: Fault, FlushError, FlushProgress, FlushReport, Identity, OpenError, Opened,
    REWRITE_FREE_BYTES_MIN, ReadableRows, ReceiveError, Refusal, Rewrite, RewriteError, RewriteProgress, RewriteReport,
    StateHead, StatePart, StateReceiver, StateSource, StateStore, StoreOptions, StoreReader, StoreSpace, check_count,
    install, remove_received);
paths!(quorate_server::storage::state::panics: DamagedFile, of_file);
paths!(quorate_server::storage::wal: ENTRY_DATA_BYTES_MAX, Metadata, Owner, Position, Preparation, SalvagedLog, Spare,
    Wal, WalContents, WalError, WalOptions);
paths!(quorate_server::telemetry: Gauge, GrpcMetrics, Histogram, HistogramVec, IntCounter, IntGauge, LogConfig,
    LogError, LogFormat, LogOutput, MethodKind, MethodMetrics, Metrics, TEXT_FORMAT, TRACES, Trace, TraceConfig,
    TraceError, Traces, call_span, code_name, dropped_log_lines, flush_logs, init_logs, root_cause, status_reason);
paths!(quorate_server::watch: Counts, CreateError, Filter, Head, Hub, Interest, LOG_BYTES_MAX, MESSAGE_BYTES_MAX,
    Notice, PREFIX_LEN, Pulled, Responses, Scan, StreamId);
