//! What clients can rely on: the version of etcd that a proxy announces, and the compression that it accepts.

use tonic::codec::CompressionEncoding;

/// The version of etcd whose API this is. Clients choose features by it, so it is a plain x.y.z. It is a version that has all calls served
/// here: RangeStream came with 3.7, whose clients reject servers below 3.6 if they are told to reject old ones.
pub const ETCD_VERSION: &str = "3.7.1";
/// The same without the patch number, which is what the members of a cluster have in common.
pub const CLUSTER_VERSION: &str = "3.7";
/// The storage version that an etcd of this version reports once it has no older members. Upgrade tools wait for it before they continue
/// with the next version.
pub const STORAGE_VERSION: &str = "3.7.0";

/// The supported compression of requests, as in etcd. Responses are never compressed, because that would slow down all clients that support
/// it.
pub const GZIP: CompressionEncoding = CompressionEncoding::Gzip;
