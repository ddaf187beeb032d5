//! etcd's Downgrade, as far as it applies to braid.
//!
//! etcd prepares its data for the previous minor version. braid's data has another format than etcd's, so there is nothing to prepare. What
//! etcd would reject is rejected with the same error; otherwise the error says what to do instead.

use braid_proto::error;
use braid_proto::etcd::etcdserverpb::DowngradeRequest;
use braid_proto::etcd::etcdserverpb::downgrade_request::DowngradeAction;
use tonic::Status;

use crate::capabilities::CLUSTER_VERSION;

/// Validates a request. There is nothing to do for one that succeeds.
///
/// # Errors
/// The error for the client.
pub fn validate(request: &DowngradeRequest) -> Result<(), Status> {
    match request.action() {
        // As in etcd, this succeeds even if no downgrade is in progress.
        DowngradeAction::Cancel => Ok(()),
        DowngradeAction::Validate | DowngradeAction::Enable => {
            let target = minor(&request.version).ok_or(error::WRONG_DOWNGRADE_VERSION)?;
            let own = minor(CLUSTER_VERSION).expect("a version of ours");
            if (target.0, target.1 + 1) != own {
                return Err(error::INVALID_DOWNGRADE_TARGET.into());
            }
            let (major, minor) = target;
            Err(Status::failed_precondition(format!(
                "braid: etcd {major}.{minor} cannot read braid's data, but starts from a backup: etcdctl snapshot save"
            )))
        }
    }
}

/// Major and minor number of `MAJOR.MINOR` or `MAJOR.MINOR.PATCH`, with an optional suffix after the patch number.
fn minor(version: &str) -> Option<(u32, u32)> {
    let (numbers, _) = version.split_once(['-', '+']).unwrap_or((version, ""));
    let numbers: Vec<u32> = numbers.split('.').map(|number| number.parse().ok()).collect::<Option<_>>()?;
    match numbers[..] {
        [major, minor] | [major, minor, _] => Some((major, minor)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_judged_as_etcd_judges_them() {
        let judged = |action: DowngradeAction, version: &str| {
            let request = DowngradeRequest { action: action.into(), version: version.to_owned() };
            validate(&request).map_err(|status| status.message().to_owned())
        };
        assert_eq!(judged(DowngradeAction::Cancel, ""), Ok(()));
        for action in [DowngradeAction::Validate, DowngradeAction::Enable] {
            for text in ["", "x", "3", "v3.6", "3.6.0.1", "3.x", "-1.6"] {
                assert_eq!(judged(action, text), Err(error::WRONG_DOWNGRADE_VERSION.message.to_owned()), "{text}");
            }
            for other in ["3.5", "3.7", "3.7.1", "4.0", "3.8"] {
                assert_eq!(judged(action, other), Err(error::INVALID_DOWNGRADE_TARGET.message.to_owned()), "{other}");
            }
            for before in ["3.6", "3.6.14", "3.6.0-rc.1"] {
                let why = judged(action, before).expect_err("refused");
                assert!(why.starts_with("braid: etcd 3.6 cannot read braid's data"), "{why}");
            }
        }
    }
}
