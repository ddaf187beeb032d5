//! The settings of client connections.

use std::time::Duration;

/// Settings for all connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionConfig {
    /// How often a silent client is probed, so that the resources of dead ones are freed. `None`: never.
    pub keepalive_interval: Option<Duration>,
    /// How long a client may take to respond to a probe.
    pub keepalive_timeout: Duration,
    /// Maximum number of parallel requests of a client.
    pub streams_max: u32,
}

impl Default for ConnectionConfig {
    /// As in etcd, there is no limit for the parallel requests of a connection in HTTP/2 itself; the proxy limits those in progress. Dead
    /// clients are detected sooner.
    fn default() -> Self {
        Self {
            keepalive_interval: Some(Duration::from_secs(60)),
            keepalive_timeout: Duration::from_secs(20),
            streams_max: u32::MAX,
        }
    }
}
