//! Gets of one key.

use braid_proto::etcd::etcdserverpb::RangeRequest;
use tonic::Status;

use super::{Client, Driver, Kind, Trouble};
use crate::keys::Picker;

/// Reads the next key, which must exist.
pub struct Get {
    picker: Picker,
    serializable: bool,
}

impl Get {
    /// One worker's gets.
    pub fn new(picker: Picker, serializable: bool) -> Self {
        Self { picker, serializable }
    }
}

impl Driver for Get {
    async fn prepare(&mut self, _: &mut Client) -> Result<(), Trouble> {
        Ok(())
    }

    async fn operation(&mut self, client: &mut Client) -> Result<Kind, Trouble> {
        get(client, &mut self.picker, self.serializable).await
    }
}

/// One get. A missing key is an error, because a server that finds nothing is fast.
pub(super) async fn get(client: &mut Client, picker: &mut Picker, serializable: bool) -> Result<Kind, Trouble> {
    let reply = client.range(RangeRequest { key: picker.key(), serializable, ..RangeRequest::default() }).await?;
    match reply.kvs.len() {
        1 => Ok(Kind::Get),
        _ => Err(Status::not_found("a loaded key is missing").into()),
    }
}
