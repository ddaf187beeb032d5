//! The calls of the control plane at placement's leader: administration, backups and users.
//!
//! They are not methods of [`PlacementClient`] itself, because stores use that client and must not depend on their messages.

use braid_control::admin::messages;
use braid_control::pb::admin_client::AdminClient;
use braid_control::pb::backup_state_client::BackupStateClient;
use braid_control::pb::comparison_client::ComparisonClient;
use braid_control::pb::users_client::UsersClient;
use braid_control::{admin_calls, pb};
use braid_placement_client::{CallRetryPolicy, ClientError, MESSAGE_BYTES_MAX, PlacementClient};
use tokio::time::Instant;

macro_rules! calls {
    ($($(#[$doc:meta])* $name:ident($client:ident, $request:ty, $repeat:ident) -> $response:ty;)*) => {
        $($(#[$doc])* fn $name(
            &self,
            request: $request,
            deadline: Instant,
        ) -> impl Future<Output = Result<$response, ClientError>> + Send {
            let placement = self.client();
            let send = move |channel| {
                let request = placement.signed(request.clone());
                async move { $client::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX).$name(request).await }
            };
            // Boxed to keep the futures of callers small.
            Box::pin(placement.call(CallRetryPolicy::$repeat, deadline, send, |response: &$response| response.header.as_ref()))
        })*
    };
}

macro_rules! admin {
    ($($(#[$doc:meta])* $name:ident($request:ident) -> $response:ident: $kind:ident, $repeat:ident;)*) => {
        calls! { $($(#[$doc])* $name(AdminClient, messages::$request, $repeat) -> messages::$response;)* }
    };
}

/// Adds one method for each call to [`PlacementClient`].
pub trait ControlCalls {
    fn client(&self) -> &PlacementClient;

    admin_calls!(admin);

    calls! {
        /// Creates, renews or releases a hold on history.
        hold_history(BackupStateClient, pb::HoldHistoryRequest, Freely) -> pb::HoldHistoryResponse;
        /// Changes the hold of a backup destination, and returns the id of the cluster's history.
        hold_for_destination(BackupStateClient, pb::DestinationHoldRequest, Freely) -> pb::DestinationHoldResponse;
        /// Reads or changes the checkpoint of a restore.
        checkpoint_restore(BackupStateClient, pb::CheckpointRestoreRequest, Freely) -> pb::CheckpointRestoreResponse;
        /// Changes users or roles. Not repeated once it may have been executed, because the second time it is an error.
        change_users(UsersClient, pb::ChangeUsersRequest, IfNotDone) -> pb::ChangeUsersResponse;
        /// Waits for changes of users and roles. No other member is asked meanwhile, because a leader without changes does not answer
        /// either.
        follow_users(UsersClient, pb::FollowUsersRequest, IfNotDone) -> pb::FollowUsersResponse;
        /// Returns a page of users and roles.
        read_users(UsersClient, pb::ReadUsersRequest, Freely) -> pb::ReadUsersResponse;
    }

    /// Has the leader compare the replicas of a region, or of all if `region_id` is 0. That reads all their data, so it is not repeated
    /// once it may have begun. Time is limited as in [`PlacementClient::change_members`].
    fn compare_replicas(
        &self,
        region_id: u64,
        deadline: Instant,
    ) -> impl Future<Output = Result<pb::CompareReplicasResponse, ClientError>> + Send {
        let placement = self.client();
        let send = move |channel| {
            let left = deadline.saturating_duration_since(Instant::now()) * 19 / 20;
            let request =
                placement.signed(pb::CompareReplicasRequest { region_id, patience_ms: left.as_millis() as u64 });
            let mut client = ComparisonClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
            async move { client.compare_replicas(request).await }
        };
        Box::pin(placement.call(CallRetryPolicy::IfNotDone, deadline, send, |response| response.header.as_ref()))
    }
}

impl ControlCalls for PlacementClient {
    fn client(&self) -> &PlacementClient {
        self
    }
}
