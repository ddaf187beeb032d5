//! What a process says about itself for `braid admin bundle`, and the Bundle service of its cluster port.

use std::sync::Arc;

use braid_control::pb::bundle_server::{Bundle, BundleServer};
use braid_control::pb::{DescribeRequest, DescribeResponse, KnownProcess};
use braid_host::transport::AddressBook;
use braid_proto::id::StoreId;
use braid_proto::pb::Domain;
use braid_proxy::config::Describe;
use braid_world::world;
use tonic::{Request, Response, Status};

use super::process::ProcessContext;
use crate::args::effective::EffectiveSettings;
use crate::logging::recent::RecentLog;
use crate::metrics::Metrics;
use crate::security::Security;
use crate::version;

/// Further metrics are left out. With the log, a description stays below gRPC's usual limit of 4 MiB.
const METRICS_BYTES_MAX: usize = 2 << 20;

pub fn describer(settings: &EffectiveSettings, metrics: Metrics, log: RecentLog) -> Describe {
    let constant = DescribeResponse {
        process_id: world::random_u64(),
        name: settings.shown.get("name").unwrap_or(&settings.role).clone(),
        role: settings.role.clone(),
        version: version().to_owned(),
        settings: settings.shown.clone(),
        ..DescribeResponse::default()
    };
    Arc::new(move |log_bytes_max: u32| DescribeResponse {
        unix_ms: world::unix_ms(),
        metrics: samples(&metrics.render()),
        log: log.newest(log_bytes_max as usize),
        ..constant.clone()
    })
}

/// The page without its comments, which are the same for every process.
fn samples(page: &str) -> String {
    let mut samples = String::new();
    for line in page.split_inclusive('\n').filter(|line| !line.starts_with(['#', '\n'])) {
        if samples.len() + line.len() > METRICS_BYTES_MAX {
            return samples + "# Truncated: the metrics exceed the bundle's size limit.\n";
        }
        samples.push_str(line);
    }
    samples
}

/// The Bundle service of a cluster port. It asks nobody else: its caller can reach cluster ports.
pub struct OwnDescription {
    describe: Describe,
    security: Security,
    addresses: AddressBook,
}

impl OwnDescription {
    /// The service of a process that knows the others by `addresses`.
    pub fn server(process: &ProcessContext, addresses: AddressBook) -> BundleServer<Self> {
        BundleServer::new(Self {
            describe: Arc::clone(&process.describe),
            security: process.security.clone(),
            addresses,
        })
    }
}

#[tonic::async_trait]
impl Bundle for OwnDescription {
    async fn describe(&self, request: Request<DescribeRequest>) -> Result<Response<DescribeResponse>, Status> {
        let request = request.into_inner();
        if !request.peer_addr.is_empty() {
            return Err(Status::invalid_argument("braid: a peer port describes only its own process"));
        }
        if request.only_guards {
            let guards = Some(self.security.guards(request.with_revoked));
            return Ok(Response::new(DescribeResponse { guards, ..DescribeResponse::default() }));
        }
        let mut own = (self.describe)(request.log_bytes_max);
        if request.with_cluster {
            let stores = self.addresses.all(Domain::Store).into_iter().map(|(id, at)| (StoreId(id).to_string(), at));
            let members = self.addresses.all(Domain::Placement).into_iter().map(|(_, at)| (String::new(), at));
            let all = stores.chain(members);
            own.known =
                all.map(|(name, at)| KnownProcess { name, peer_addr: at.to_string(), ..Default::default() }).collect();
        }
        Ok(Response::new(own))
    }
}
