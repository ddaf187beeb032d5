//! The objects of a Kubernetes cluster, and the keys at which its API servers store them.
//!
//! A name contains the object's number, so that a list or an event tells which object it is about. The number is scrambled: objects that
//! are written one after the other are not neighbours.

use std::time::Duration;

use braid_judges::random::mix;
use bytes::{BufMut, Bytes, BytesMut};

use super::values::{ObjectStage, ObjectValues};
use crate::dataset::text::{APPS, ROLES, put_decimal, put_hex, put_letters};

/// Something that API servers store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(usize)]
pub enum Resource {
    /// A node, with its status and its images.
    Node,
    /// The lease object that shows that a node is alive.
    Lease,
    Pod,
    /// The addresses of a service's pods.
    EndpointSlice,
    /// An event. There are none at first; each has an etcd lease.
    Event,
    ConfigMap,
    Secret,
    /// A custom resource.
    Custom,
}

impl Resource {
    /// All of them, in order of their number.
    pub const ALL: [Self; 8] = [
        Self::Node,
        Self::Lease,
        Self::Pod,
        Self::EndpointSlice,
        Self::Event,
        Self::ConfigMap,
        Self::Secret,
        Self::Custom,
    ];

    /// Its name in reports.
    pub fn name(self) -> &'static str {
        match self {
            Self::Node => "nodes",
            Self::Lease => "leases",
            Self::Pod => "pods",
            Self::EndpointSlice => "endpoint slices",
            Self::Event => "events",
            Self::ConfigMap => "config maps",
            Self::Secret => "secrets",
            Self::Custom => "custom resources",
        }
    }

    /// Where its objects are.
    pub fn prefix(self) -> &'static str {
        match self {
            Self::Node => "/registry/minions/",
            Self::Lease => "/registry/leases/kube-node-lease/",
            Self::Pod => "/registry/pods/",
            Self::EndpointSlice => "/registry/endpointslices/",
            Self::Event => "/registry/events/",
            Self::ConfigMap => "/registry/configmaps/",
            Self::Secret => "/registry/secrets/",
            Self::Custom => "/registry/example.com/widgets/",
        }
    }
}

/// Events of a new pod.
pub const POD_EVENTS: u64 = 4;

/// Pods of one service, so of one endpoint slice.
const SERVICE_PODS: u64 = 20;
/// Pods of one namespace, when the cluster is loaded.
const NAMESPACE_PODS: u64 = 100;
/// Room for the longest key.
const KEY_BYTES: usize = 96;

/// Numbers are multiplied by this. It is odd, so that `UNSCRAMBLE` undoes it for any number of low bits.
const SCRAMBLE: u64 = 0x9e37_79b9_7f4a_7c15;
const UNSCRAMBLE: u64 = 0xf1de_83e1_9937_733d;
const _: () = assert!(SCRAMBLE.wrapping_mul(UNSCRAMBLE) == 1);

/// All objects of a cluster.
#[derive(Debug, Clone)]
pub struct KubernetesObjects {
    nodes: u64,
    pods: u64,
    pub values: ObjectValues,
}

impl KubernetesObjects {
    /// The objects of a cluster of this size.
    pub fn new(nodes: u64, pods_per_node: u64, seed: u64) -> Self {
        Self { nodes, pods: nodes * pods_per_node, values: ObjectValues::new(seed) }
    }

    /// How many objects exist at first.
    pub fn count(&self, resource: Resource) -> u64 {
        match resource {
            Resource::Node | Resource::Lease => self.nodes,
            Resource::Pod => self.pods,
            Resource::EndpointSlice => self.pods.div_ceil(SERVICE_PODS),
            Resource::Event => 0,
            Resource::ConfigMap => self.pods.div_ceil(5),
            Resource::Secret | Resource::Custom => self.pods.div_ceil(10),
        }
    }

    /// How many objects of all kinds exist at first.
    pub fn total(&self) -> u64 {
        Resource::ALL.iter().map(|&resource| self.count(resource)).sum()
    }

    /// Key and value of one of them, by its number among all. It must be below `total`.
    pub fn entry(&self, mut index: u64) -> (Bytes, Bytes) {
        for resource in Resource::ALL {
            if index < self.count(resource) {
                return (
                    self.key(resource, index),
                    self.values.value(resource, index, ObjectStage::Grown, Duration::ZERO),
                );
            }
            index -= self.count(resource);
        }
        panic!("there are only {} objects", self.total())
    }

    pub fn key(&self, resource: Resource, number: u64) -> Bytes {
        let mut key = BytesMut::with_capacity(KEY_BYTES);
        key.put_slice(resource.prefix().as_bytes());
        match resource {
            Resource::Node | Resource::Lease => put_node(&mut key, number),
            Resource::Pod => self.put_pod(&mut key, number),
            Resource::Event => {
                self.put_pod(&mut key, self.pods + number / POD_EVENTS);
                key.put_u8(b'.');
                put_hex(&mut key, number, 16);
            }
            _ => self.put_name(&mut key, number),
        }
        key.freeze()
    }

    /// Writes `team-00012/billing-api-77b59d86f7-4ctl2`.
    fn put_pod(&self, key: &mut BytesMut, number: u64) {
        self.put_name(key, number);
        key.put_u8(b'-');
        put_letters(key, mix(number), 5);
    }

    /// Writes `team-00012/billing-api-77b59d86f7`.
    fn put_name(&self, key: &mut BytesMut, number: u64) {
        key.put_slice(b"team-");
        put_decimal(key, number % self.pods.div_ceil(NAMESPACE_PODS).max(1), 5);
        let words = mix(number) as usize;
        for part in ["/", APPS[words % APPS.len()], "-", ROLES[words / APPS.len() % ROLES.len()], "-"] {
            key.put_slice(part.as_bytes());
        }
        put_hex(key, number.wrapping_mul(SCRAMBLE), 10);
    }
}

/// The number in an object's key.
pub fn number_of(resource: Resource, key: &[u8]) -> Option<u64> {
    let name = std::str::from_utf8(key.strip_prefix(resource.prefix().as_bytes())?).ok()?;
    let hex = |digits: &str| u64::from_str_radix(digits, 16).ok();
    let unscrambled = |number: u64, bits: u32| number.wrapping_mul(UNSCRAMBLE) & ((1 << bits) - 1);
    match resource {
        Resource::Node | Resource::Lease => {
            let (address, _) = name.strip_prefix("ip-10-")?.split_once('.')?;
            let add = |number: u64, byte: &str| Some(number << 8 | u64::from(byte.parse::<u8>().ok()?));
            Some(unscrambled(address.split('-').try_fold(0, add)?, 24))
        }
        Resource::Pod => Some(unscrambled(hex(name.rsplit('-').nth(1)?)?, 40)),
        Resource::Event => hex(name.rsplit('.').next()?),
        _ => Some(unscrambled(hex(name.rsplit('-').next()?)?, 40)),
    }
}

/// Writes `ip-10-0-105-82.eu-west-1.compute.internal`.
fn put_node(key: &mut BytesMut, number: u64) {
    key.put_slice(b"ip-10");
    for byte in &number.wrapping_mul(SCRAMBLE).to_be_bytes()[5..] {
        key.put_u8(b'-');
        put_decimal(key, u64::from(*byte), 1);
    }
    key.put_slice(b".eu-west-1.compute.internal");
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn every_object_has_a_key_of_its_own_that_tells_its_number() {
        let objects = KubernetesObjects::new(50, 4, 1);
        let keys: HashSet<_> = (0..objects.total()).map(|index| objects.entry(index).0).collect();
        assert_eq!(keys.len() as u64, 50 + 50 + 200 + 10 + 40 + 20 + 20);
        for resource in Resource::ALL {
            for number in [0, 12, 999_999] {
                assert_eq!(number_of(resource, &objects.key(resource, number)), Some(number));
            }
            assert_eq!(number_of(resource, b"compact_rev_key"), None);
        }
    }
}
