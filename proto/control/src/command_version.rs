//! Lets a command work only with servers that are at most one release away (docs/decisions/cluster-version.md).
//!
//! 1. A command names its version in its user agent. A server compares it on every call of braid's own services ([`early_response`]), so a
//!    running command also notices that its servers were upgraded. Callers without a version are served, such as `grpcurl`.
//! 2. A command that also writes through etcd's API calls [`check`] first, which needs neither rights nor a leader.
//! 3. A refusal has the code `FAILED_PRECONDITION`, on which every released command prints the text and does not try another way.

use std::fmt;

use tonic::codegen::http::header::USER_AGENT;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::codegen::http::{HeaderMap, HeaderValue};
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;
use tonic::{Request, Status};
use tonic_prost::ProstCodec;

use braid_proto::cluster_version::Release;

/// The user agent of commands.
pub const COMMAND_AGENT: &str = concat!("braid/", env!("CARGO_PKG_VERSION"));
/// The path of [`check`]. No service has it: [`early_response`] answers it.
const CHECK_PATH: &str = "/braid.Version/Check";
/// The metadata key that marks a refusal.
const REFUSAL_KEY: &str = "braid-version-mismatch";

/// The status with which a server ends a gRPC call before any service sees it: a refusal, or the success of [`check`].
pub fn early_response(path: &str, headers: &HeaderMap) -> Option<Status> {
    if !path.starts_with("/braid.") {
        return None;
    }
    let server = Release::CURRENT;
    match headers.get(USER_AGENT).and_then(release_of) {
        Some(command) if command < server && !command.is_neighbour(server) => {
            Some(refusal(command, format_args!("use the command of {server}")))
        }
        Some(command) if !command.is_neighbour(server) => {
            Some(refusal(command, format_args!("use the command of {server}, or upgrade the servers first")))
        }
        _ => (path == CHECK_PATH).then(|| Status::ok("")),
    }
}

/// Asks the server behind `channel` whether it works with this command.
///
/// # Errors
/// The server's refusal, or the error of the call. A server that is too old for this call, or is not braid, returns `UNIMPLEMENTED`.
pub async fn check(channel: Channel) -> Result<(), Status> {
    let mut client = tonic::client::Grpc::new(channel);
    client.ready().await.map_err(|error| Status::from_error(error.into()))?;
    let (path, codec) = (PathAndQuery::from_static(CHECK_PATH), ProstCodec::<(), ()>::default());
    client.server_streaming(Request::new(()), path, codec).await?.into_inner().message().await.map(drop)
}

/// Whether a call has failed because the releases are too far apart. Retries cannot help.
pub fn is_refusal(status: &Status) -> bool {
    status.metadata().contains_key(REFUSAL_KEY)
}

fn refusal(command: Release, remedy: fmt::Arguments<'_>) -> Status {
    let server = Release::CURRENT;
    let mut status = Status::failed_precondition(format!(
        "braid: the command has version {command} and the server has {server}, but they may be at most one release apart: {remedy}"
    ));
    status.metadata_mut().insert(REFUSAL_KEY, AsciiMetadataValue::from_static("true"));
    status
}

/// The release of a command. gRPC libraries append their own name to the user agent.
fn release_of(agent: &HeaderValue) -> Option<Release> {
    Release::parse(agent.to_str().ok()?.split(' ').next()?.strip_prefix("braid/")?)
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    fn response(path: &str, agent: &str) -> Option<Status> {
        early_response(path, &HeaderMap::from_iter([(USER_AGENT, agent.parse().expect("a header"))]))
    }

    /// The user agent of a command so many releases after this one.
    fn agent(distance: i16) -> (Release, String) {
        let release = Release { minor: Release::CURRENT.minor.wrapping_add_signed(distance), ..Release::CURRENT };
        (release, format!("braid/{release}.1 tonic/0.14.9"))
    }

    #[test]
    fn a_command_two_releases_away_is_refused_with_both_versions() {
        let server = Release::CURRENT;
        for (distance, remedy) in [(-2, format!("use the command of {server}")), (2, "upgrade the servers".to_owned())]
        {
            let (command, agent) = agent(distance);
            for path in ["/braid.Admin/StoreRemove", CHECK_PATH] {
                let refusal = response(path, &agent).expect("it is refused");
                assert!(is_refusal(&refusal) && refusal.code() == Code::FailedPrecondition);
                let versions = format!("the command has version {command} and the server has {server}");
                assert!(refusal.message().contains(&versions) && refusal.message().contains(&remedy), "{refusal}");
            }
            assert!(response("/etcdserverpb.KV/Put", &agent).is_none(), "etcd's API is the same for all");
        }
    }

    #[test]
    fn neighbours_and_callers_without_a_version_are_served() {
        for agent in [&agent(-1).1, COMMAND_AGENT, &agent(1).1, "tonic/0.14.9", "grpcurl/0.1.0", "braid/x", ""] {
            assert!(response("/braid.Admin/StoreRemove", agent).is_none(), "{agent}");
            assert_eq!(response(CHECK_PATH, agent).map(|status| status.code()), Some(Code::Ok), "{agent}");
        }
        assert_eq!(release_of(&HeaderValue::from_static(COMMAND_AGENT)), Some(Release::CURRENT));
    }
}
