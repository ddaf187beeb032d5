//! Values that are as large as those of a real API server, and compress about as well.
//!
//! A value has three parts:
//!
//! 1. The time of its write. It shows how late its event is, and whether a write of unknown outcome has happened.
//! 2. Random bytes that all versions of one object have, like UIDs, addresses and hashes.
//! 3. The start of a text that all objects of its resource have, like field names and managed fields.
//!
//! So values are made and checked by copying and comparing, and none has to be kept. `docs/loadtest.md` says how the shapes were measured.

use std::ops::Range;
use std::time::Duration;

use braid_judges::Random;
use bytes::{BufMut, Bytes, BytesMut};

use super::objects::Resource;

/// Bytes of the time at the start of a value.
const TIME_BYTES: usize = 8;
/// The objects' own bytes are parts of a pool of this size.
const POOL_BYTES: usize = 4 << 20;
/// A shared text consists of lines of this length: random bytes, then spaces.
const LINE_BYTES: usize = 64;
/// Bytes that LZ4 needs for the spaces of a line.
const SPACES_BYTES: usize = 5;
/// Size of a pod without its containers' status, in percent of its full size.
const YOUNG_PERCENT: usize = 70;

/// How much of an object exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ObjectStage {
    /// A pod whose node has not reported on it yet.
    Young,
    /// The whole object.
    Grown,
}

/// The values of all objects.
#[derive(Debug, Clone)]
pub struct ObjectValues {
    seed: u64,
    pool: Bytes,
    texts: [Bytes; Resource::ALL.len()],
}

impl ObjectValues {
    /// The values for a seed.
    pub fn new(seed: u64) -> Self {
        let mut random = Random::new(seed, 0);
        let texts = Resource::ALL.map(|resource| ValueProfile::of(resource).text(&mut random));
        Self { seed, pool: random.bytes(POOL_BYTES).into(), texts }
    }

    /// A value that is written at this time.
    pub fn value(&self, resource: Resource, number: u64, age: ObjectStage, time: Duration) -> Bytes {
        let (own, text) = self.parts(resource, number, age);
        let mut value = BytesMut::with_capacity(TIME_BYTES + own.len() + text.len());
        value.put_u64_le(u64::try_from(time.as_nanos()).unwrap_or(u64::MAX));
        value.put_slice(own);
        value.put_slice(text);
        value.freeze()
    }

    /// When a value was written; none if it is not a value of this object.
    pub fn written(&self, resource: Resource, number: u64, value: &[u8]) -> Option<Duration> {
        let (nanos, rest) = value.split_first_chunk::<TIME_BYTES>()?;
        let fits = |age| {
            let (own, text) = self.parts(resource, number, age);
            rest.strip_prefix(own) == Some(text)
        };
        (fits(ObjectStage::Grown) || fits(ObjectStage::Young)).then(|| Duration::from_nanos(u64::from_le_bytes(*nanos)))
    }

    /// An object's own bytes, and its part of the shared text.
    fn parts(&self, resource: Resource, number: u64, age: ObjectStage) -> (&[u8], &[u8]) {
        let ValueProfile { bytes, own_percent, .. } = ValueProfile::of(resource);
        let mut random = Random::new(self.seed.wrapping_add(resource as u64), number);
        let grown = bytes.start + random.below(bytes.len() as u64) as usize;
        let size = match age {
            ObjectStage::Young => grown * YOUNG_PERCENT / 100,
            ObjectStage::Grown => grown,
        };
        let own = size * own_percent / 100;
        let from = random.below((POOL_BYTES - grown) as u64) as usize;
        (&self.pool[from..from + own], &self.texts[resource as usize][..size - own - TIME_BYTES])
    }
}

/// What was measured for a resource.
struct ValueProfile {
    /// From the smallest to the largest value.
    bytes: Range<usize>,
    /// What is left of one value after LZ4.
    alone_percent: usize,
    /// What is left of a value that is compressed behind others.
    own_percent: usize,
}

impl ValueProfile {
    fn of(resource: Resource) -> Self {
        let (bytes, alone_percent, own_percent) = match resource {
            Resource::Node => (5_800..10_100, 55, 28),
            Resource::Lease => (564..575, 75, 22),
            Resource::Pod => (5_100..7_400, 49, 5),
            Resource::EndpointSlice => (4_570..4_680, 48, 32),
            Resource::Event => (610..770, 81, 16),
            Resource::ConfigMap => (740..3_270, 46, 30),
            Resource::Secret => (630..3_450, 85, 68),
            Resource::Custom => (1_620..1_900, 55, 8),
        };
        Self { bytes, alone_percent, own_percent }
    }

    /// A shared text with which a value compresses to `alone_percent`.
    fn text(&self, random: &mut Random) -> Bytes {
        let left = LINE_BYTES * (self.alone_percent - self.own_percent) / (100 - self.own_percent);
        let mut text = Vec::new();
        while text.len() < self.bytes.end {
            text.extend(random.bytes(left - SPACES_BYTES));
            text.resize(text.len().next_multiple_of(LINE_BYTES), b' ');
        }
        text.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_tells_its_time_and_belongs_to_one_object() {
        let (values, time) = (ObjectValues::new(1), Duration::from_secs(6));
        for resource in Resource::ALL {
            let [young, grown] =
                [ObjectStage::Young, ObjectStage::Grown].map(|age| values.value(resource, 7, age, time));
            assert!(young.len() < grown.len() && ValueProfile::of(resource).bytes.contains(&grown.len()));
            for value in [young, grown] {
                assert_eq!(values.written(resource, 7, &value), Some(time));
                assert_eq!(values.written(resource, 8, &value), None);
                assert_eq!(values.written(resource, 7, &value[..value.len() - 1]), None);
            }
            assert_eq!(values.written(resource, 7, b""), None);
        }
    }
}
