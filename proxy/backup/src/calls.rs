//! Calls of etcd's API that backups and migrations share.

use anyhow::Result;
use braid_command::client::Client;
use braid_proto::error;
use braid_proto::etcd::etcdserverpb::HashKvRequest;
use braid_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use tonic::Status;

/// The hash of the cluster's keys at `revision`; `None` if it is compacted.
pub async fn hash(client: &Client, revision: i64) -> Result<Option<u32>> {
    let asked = client.ask(async |session| {
        let mut maintenance = MaintenanceClient::new(session.channel.clone());
        match maintenance.hash_kv(session.request(HashKvRequest { revision })).await {
            Ok(answer) => Ok(Some(answer.into_inner().hash)),
            Err(status) if status.message() == error::COMPACTED.message => Ok(None),
            Err(status) => Err(status),
        }
    });
    asked.await
}

/// Whether a watch was ended for its user's rights or token. It then ends as compacted, but can be resumed.
pub fn is_auth_failure(reason: &str) -> bool {
    reason.starts_with("rpc error: ")
}

/// The error of a watch that the server has ended for this reason. Reasons have the text of an error as Go prints it.
pub fn cancelled(reason: &str) -> Status {
    Status::permission_denied(reason.split_once(" desc = ").map_or(reason, |(_, message)| message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_watch_that_was_ended_for_its_token_has_etcds_error() {
        let status = cancelled("rpc error: code = Unauthenticated desc = etcdserver: invalid auth token");
        assert_eq!(status.message(), error::INVALID_AUTH_TOKEN.message);
    }
}
