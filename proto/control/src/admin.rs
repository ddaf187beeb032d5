//! The list of the admin service's calls. Code that does the same with all of them (the client, the proxy that forwards them, the command
//! line) gets the list through a macro.

/// The admin service and its messages as one encoded `google.protobuf.FileDescriptorSet`, to write them as JSON.
pub const FILE_DESCRIPTOR_SET: &[u8] = tonic::include_file_descriptor_set!("admin_descriptors");

/// Metadata key of a login for questions about the cluster's state. Such a login succeeds also while placement has no leader, but then its
/// token is valid for nothing else.
pub const DIAGNOSIS_LOGIN: &str = "braid-diagnosis";

/// Metadata key of a watch stream whose watches may start below the compacted revision, as far as stores still hold that history. It needs
/// the role root.
pub const HELD_HISTORY: &str = "braid-held-history";

/// Metadata key of the secret with which a command begins a restore, and without which no other command can continue or read it.
pub const RESTORE_SECRET: &str = "braid-restore-secret";

/// The most marks of backups that a cluster keeps. Each placement leader under which a backup is made adds one.
pub const BACKUP_MARKS_MAX: usize = 16;

/// The most ranges in one `ReadRestored`.
pub const RESTORED_RANGES_MAX: usize = 1_024;

/// How releases up to 0.7 spell an eviction of leaders: as this label in `StoreSet`, in the list of stores, and in the log at cluster
/// version 0.6. An empty value stops the eviction.
pub const EVICT_LABEL: (&str, &str) = ("evict-leaders", "true");

/// The kinds of health findings whose texts have the keys and values of history cursors.
pub const CURSOR_FINDINGS: [&str; 2] = ["history_cursor", "history_cursor_ignored"];

/// The kind of the health finding whose text names the user of a client's certificate.
pub const CLIENT_CERTIFICATE_FINDING: &str = "client_certificate_expiry";

/// The kind of the health finding whose text names a user that slows the others.
pub const HEAVY_USER_FINDING: &str = "heavy_user";

/// The requests and responses that [`admin_calls`](crate::admin_calls) names. Stores' reports share some of them.
pub mod messages {
    pub use braid_proto::pb::{
        CallsRequest, CallsResponse, EventsRequest, EventsResponse, LoadRequest, LoadResponse, SlowRequestsRequest,
        SlowRequestsResponse, StatusRequest, StatusResponse, VitalsRequest, VitalsResponse,
    };

    pub use crate::pb::*;
}

/// Passes all calls of the admin service to the macro `$then`, each as `method(Request) -> Response: kind, repeat;` after its
/// documentation. The messages are in [`messages`].
///
/// The kind is `question`, `order` (its response has a text for people, `failed`), `diagnosis` (a question that members answer even if
/// they know of no leader), `recent` (a question about the last hour, whose answer depends on the caller's rights) or `secret` (a question
/// that only root may ask, and that is audited).
/// `repeat` is `Freely` if a second copy of the call does no harm, even if it arrives after later calls; otherwise `IfNotDone`.
#[macro_export]
macro_rules! admin_calls {
    ($then:ident) => {
        $then! {
            /// All stores.
            store_list(StoreListRequest) -> StoreListResponse: question, Freely;
            /// Changes the settings of a store. A late copy would undo a later change.
            store_set(StoreSetRequest) -> StoreSetResponse: order, IfNotDone;
            /// Removes a store for good. The second time it fails, because the store is already removed.
            store_remove(StoreRemoveRequest) -> StoreRemoveResponse: order, IfNotDone;
            /// All regions.
            region_list(RegionListRequest) -> RegionListResponse: question, Freely;
            /// Splits a region. The second time it fails, because there is nothing to split.
            region_split(AdminSplitRequest) -> AdminSplitResponse: order, IfNotDone;
            /// Hands over a region's leadership.
            region_transfer_leader(AdminTransferLeaderRequest) -> AdminTransferLeaderResponse: order, Freely;
            /// Starts an operator on a region. The second time it fails, because the first one is in the way.
            region_plan(RegionPlanRequest) -> RegionPlanResponse: order, IfNotDone;
            /// What an order would do, and its risks.
            dry_run(DryRunRequest) -> DryRunResponse: question, Freely;
            /// Spreads regions over the stores again.
            scatter(ScatterRequest) -> ScatterResponse: order, Freely;
            /// Schedulers and their settings.
            scheduler_list(SchedulerListRequest) -> SchedulerListResponse: question, Freely;
            /// Pauses, resumes and configures schedulers. A late copy would undo a later change.
            scheduler_set(SchedulerSetRequest) -> SchedulerSetResponse: order, IfNotDone;
            /// Quotas and how much of each is used, and request limits.
            quota_list(QuotaListRequest) -> QuotaListResponse: question, Freely;
            /// Operators in progress, and those that have ended.
            operator_list(OperatorListRequest) -> OperatorListResponse: question, Freely;
            /// Cancels operators. The second time it fails, because there are none.
            operator_cancel(OperatorCancelRequest) -> OperatorCancelResponse: order, IfNotDone;
            /// How far the cluster is from balance.
            balance(BalanceRequest) -> BalanceResponse: question, Freely;
            /// The load of all parts of the key space over time.
            heat(HeatRequest) -> HeatResponse: question, Freely;
            /// Requests, errors and durations over time, and likely causes of slowness.
            calls(CallsRequest) -> CallsResponse: recent, Freely;
            /// Slow requests, and where their time went.
            slow_requests(SlowRequestsRequest) -> SlowRequestsResponse: recent, Freely;
            /// The busiest clients, users, prefixes, keys and watches.
            load(LoadRequest) -> LoadResponse: recent, Freely;
            /// What has happened in the cluster.
            events(EventsRequest) -> EventsResponse: recent, Freely;
            /// What stores measure about themselves.
            vitals(VitalsRequest) -> VitalsResponse: recent, Freely;
            /// Gives up lost stores, and lets regions without a quorum continue from the replicas that are left. Repeating it does not
            /// change what was decided.
            recover(RecoverRequest) -> RecoverResponse: order, Freely;
            /// What is wrong with the cluster.
            health(HealthRequest) -> HealthResponse: diagnosis, Freely;
            /// State of placement, for administrators.
            status(StatusRequest) -> StatusResponse: question, Freely;
            /// The cluster version, the release of each process, and what a pending version waits for.
            upgrade_status(UpgradeStatusRequest) -> UpgradeStatusResponse: question, Freely;
            /// Keeps the cluster version from rising by itself. A late copy would hold the next upgrade.
            upgrade_hold(UpgradeHoldRequest) -> UpgradeHoldResponse: order, IfNotDone;
            /// Raises the cluster version. A late copy would end a later hold.
            upgrade_finalize(UpgradeFinalizeRequest) -> UpgradeFinalizeResponse: order, IfNotDone;
            /// The credential of peer ports.
            peer_credential(PeerCredentialRequest) -> PeerCredentialResponse: secret, Freely;
        }
    };
}
