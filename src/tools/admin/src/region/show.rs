//! `braid admin region show` and `region at-key`.

use anyhow::{Context as _, Result};
use braid_control::pb::RegionListRequest;
use braid_proto::id::RegionId;
use braid_proto::key::user_key;
use bytes::{BufMut as _, BytesMut};
use serde::Serialize;

use super::view::RegionStateView;
use crate::args::types::KeyArg;
use crate::connection::AdminSession;
use crate::key_text::escape;
use crate::output::CommandOutput;

#[derive(Serialize)]
pub struct RegionShow {
    region: RegionStateView,
}

pub async fn by_id(connection: &mut AdminSession, id: u64) -> Result<RegionShow> {
    let answer = connection.query(RegionListRequest { region_id: id, ..Default::default() }).await?;
    let region = answer.regions.first().map(RegionStateView::from);
    let region = region
        .with_context(|| format!("there is no region {}; `braid admin region list` shows the regions", RegionId(id)))?;
    Ok(RegionShow { region })
}

pub async fn at_key(connection: &mut AdminSession, key: &KeyArg) -> Result<RegionShow> {
    let start = user_key(&key.0);
    // The range with only this key.
    let mut end = BytesMut::from(&start[..]);
    end.put_u8(0);
    let request = RegionListRequest { start, end: end.freeze(), limit: 1, ..Default::default() };
    let answer = connection.query(request).await?;
    let region = answer.regions.first().map(RegionStateView::from).with_context(|| {
        format!("no region holds {:?} yet; `braid admin status` shows what the cluster is waiting for", escape(&key.0))
    })?;
    Ok(RegionShow { region })
}

impl CommandOutput for RegionShow {
    fn text(&self) -> String {
        self.region.details().to_string()
    }
}
