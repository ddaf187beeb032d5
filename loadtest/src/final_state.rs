//! Reads all keys of a layout at one revision, after the last fault.

use braid_judges::durability::{FinalState, KeyLayout};
use braid_proto::etcd::etcdserverpb::RangeRequest;
use bytes::Bytes;

use crate::client::{header_revision, prefix_end, range};
use crate::session::RetrySession;

/// Keys in one page.
const PAGE: i64 = 500;

/// Reads the state.
pub async fn read(session: &mut RetrySession, layout: &KeyLayout) -> anyhow::Result<FinalState> {
    let mut state = FinalState::default();
    for prefix in &layout.prefixes {
        let mut start = Bytes::copy_from_slice(prefix.as_bytes());
        let end = prefix_end(&start);
        loop {
            let at = RangeRequest { limit: PAGE, revision: state.revision, ..range(start.clone(), end.clone()) };
            let reply = session.call(at).await?;
            if state.revision == 0 {
                state.revision = header_revision(&reply);
            }
            reply.kvs.iter().for_each(|kv| state.add(layout, kv));
            let Some(last) = reply.kvs.last().filter(|_| reply.more) else { break };
            anyhow::ensure!(last.key >= start, "a page from {} ends before it", start.escape_ascii());
            start = [&last.key[..], b"\0"].concat().into();
        }
    }
    Ok(state)
}
