//! The cluster settings that backups contain and restores apply: those that administrators have set for schedulers (`braid admin scheduler
//! set`), and [quotas and request limits](braid_proto::quota).
//! The number of replicas is not restored; it depends on the servers of the new cluster.

use braid_control::pb::{RestoredSetting, SchedulerListRequest, SchedulerSetRequest};
use braid_store_client::deadline::Timeouts;
use braid_store_client::read_revision::placement_unavailable;
use tonic::Status;

use crate::context::ProxyContext;
use crate::control_calls::ControlCalls as _;

/// The setting that is not restored.
const REPLICAS: &str = "replicas";

/// The settings that differ from this version's defaults.
///
/// # Errors
/// Placement did not respond in time.
pub async fn read(context: &ProxyContext, timeouts: Timeouts) -> Result<Vec<RestoredSetting>, Status> {
    let response = context.placement.scheduler_list(SchedulerListRequest {}, timeouts.deadline).await;
    let settings = response.map_err(|error| placement_unavailable(error, timeouts))?.settings.into_iter();
    let changed = settings.filter(|setting| setting.value != setting.default_value && setting.name != REPLICAS);
    Ok(changed.map(|setting| RestoredSetting { name: setting.name, value: setting.value }).collect())
}

/// Applies settings. Returns those that this cluster does not accept, with the reasons.
///
/// # Errors
/// Placement did not respond in time.
pub async fn set(
    context: &ProxyContext,
    settings: Vec<RestoredSetting>,
    timeouts: Timeouts,
) -> Result<Vec<String>, Status> {
    let take = async |settings: &[RestoredSetting]| {
        let settings = settings.iter().map(|setting| (setting.name.clone(), setting.value.clone())).collect();
        let request = SchedulerSetRequest { settings, ..Default::default() };
        let response = context.placement.scheduler_set(request, timeouts.deadline).await;
        response.map(|response| response.failed).map_err(|error| placement_unavailable(error, timeouts))
    };
    // Some settings are only valid together with others.
    if settings.is_empty() || take(&settings).await?.is_empty() {
        return Ok(Vec::new());
    }
    let mut refused = Vec::new();
    for setting in &settings {
        let why = take(std::slice::from_ref(setting)).await?;
        if !why.is_empty() {
            refused.push(format!("{}={}: {why}", setting.name, setting.value));
        }
    }
    Ok(refused)
}
