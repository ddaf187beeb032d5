//! The points of stores and regions on the hash ring.

/// Points of each store on the hash ring: enough that shares differ by only a few per cent, few enough to build it in microseconds.
pub const VNODES: usize = 128;

/// Consecutive region ids would be close together with the ring's own hash. This one spreads them, in the same way on every machine and in
/// every version (splitmix64's last step).
pub fn spread(id: u64) -> u64 {
    let mixed = (id ^ (id >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}
