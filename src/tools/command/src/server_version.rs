//! The command's side of [`braid_control::command_version`]: finds out whether a server works with this command, before anything is changed.

use braid_control::command_version::{self, server_too_old};
use braid_control::pb::admin_client::AdminClient;
use braid_control::pb::{QuotaListRequest, StoreListRequest, StoreState};
use braid_proto::cluster_version::Release;
use tonic::{Code, Status};

use crate::client::EndpointSession;

/// Fails if the server is more than one release away, or is not braid.
pub async fn check(session: &EndpointSession) -> Result<(), Status> {
    match command_version::check(session.channel.clone()).await {
        Err(status) if status.code() == Code::Unimplemented => check_unversioned(session).await,
        checked => checked,
    }
}

/// `Gate::Since0_7`: a server up to 0.6 compares no versions. `QuotaList` is a query that only 0.6 has among those.
pub async fn check_unversioned(session: &EndpointSession) -> Result<(), Status> {
    let mut admin = AdminClient::new(session.channel.clone()).max_decoding_message_size(usize::MAX);
    let unknown = match admin.quota_list(session.request(QuotaListRequest {})).await {
        Err(status) if status.code() == Code::Unimplemented => status,
        // The server has the call, and this user may still restore a prefix.
        Err(status) if status.code() == Code::PermissionDenied => return Ok(()),
        listed => return listed.map(drop),
    };
    // The list only supplies the version for the error.
    let listed = admin.store_list(session.request(StoreListRequest {})).await;
    Err(listed.ok().and_then(|listed| refusal(listed.into_inner().stores)).unwrap_or(unknown))
}

/// The error that names the oldest release among `stores`, if that is too old.
fn refusal(stores: Vec<StoreState>) -> Option<Status> {
    let present = stores.into_iter().filter(|state| state.state != "removed");
    let oldest = present.filter_map(|state| Release::parse(&state.store?.version)).min()?;
    (oldest < Release::PREVIOUS).then(|| server_too_old(Release::CURRENT, oldest))
}

#[cfg(test)]
mod tests {
    use braid_proto::pb::Store;

    use super::*;

    #[test]
    fn the_refusal_names_the_oldest_store_that_is_present() {
        let store = |version: &str, state: &str| StoreState {
            store: Some(Store { version: version.to_owned(), ..Store::default() }),
            state: state.to_owned(),
            ..StoreState::default()
        };
        let stores = vec![store("0.5.0", "up"), store("0.4.0+1a2b3c4d5", "down"), store("0.1.0", "removed")];
        let status = refusal(stores).expect("they are too old");
        assert!(status.message().contains(&format!("version {} and the server has 0.4", Release::CURRENT)), "{status}");
        assert!(refusal(vec![store(&Release::PREVIOUS.to_string(), "up")]).is_none());
    }
}
