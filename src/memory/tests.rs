//! Tests that freed memory returns to the kernel. They rely on glibc.

use super::*;

/// Whether glibc gets a block of a megabyte from the kernel by itself, and so returns it when it is freed. A bit before the block says
/// so.
#[allow(unsafe_code, reason = "the test looks at memory of the C library")]
fn is_mapped() -> bool {
    // SAFETY: the block belongs to this function, and the word before it to its header, until it is freed.
    unsafe {
        let block = libc::malloc(1 << 20);
        assert!(!block.is_null(), "there is a megabyte");
        let head = block.cast::<usize>().sub(1).read();
        libc::free(block);
        head & 2 != 0
    }
}

/// How many of the pages at these addresses are in memory.
#[allow(unsafe_code, reason = "only the kernel knows")]
fn resident(addresses: &[usize]) -> usize {
    let is_resident = |address: &&usize| {
        // The start of a page, also where pages have 64 KiB.
        let (page, mut state) = (**address >> 16 << 16, 0_u8);
        // SAFETY: the call reads no memory, and writes one byte for the one page.
        unsafe { libc::mincore(std::ptr::without_provenance_mut(page), 1, &raw mut state) == 0 && state & 1 == 1 }
    };
    addresses.iter().filter(is_resident).count()
}

#[tokio::test]
async fn a_thread_of_the_pool_keeps_nothing_of_what_its_work_has_freed() {
    braid_world::world::set_idle_hook(release_thread_memory);
    let work = || {
        let blocks: Vec<Vec<u8>> = (1..=4).map(|size| vec![7; (size + 2) * (80 << 10)]).collect();
        let middles: Vec<usize> = blocks.iter().map(|block| block[block.len() / 2..].as_ptr().addr()).collect();
        assert_eq!(resident(&middles), 4);
        middles
    };
    assert_eq!(resident(&braid_world::world::off_thread(work).await.unwrap()), 0);
}

#[test]
fn large_blocks_are_returned_not_only_the_first_time() {
    return_large_blocks();
    assert!(is_mapped() && is_mapped());
}
