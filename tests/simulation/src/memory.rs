//! Counts the memory of simulated servers. They share one process, so each block has a header with the computer whose turn it was when the
//! block was allocated.

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;

use mimalloc::MiMalloc;

use crate::computers;

/// The most computers in a simulation. 0 is the clients' computer, and also stands for everything outside the simulation.
const COMPUTERS_MAX: usize = 16;
/// The most that a server may ever hold, including its disks. It starts with one or two MiB, and gets few keys.
const MOST_BYTES: i64 = 32 << 20;
/// The most that it may hold at the end, without its disks.
const LEFT_BYTES: i64 = 8 << 20;
/// The size of a block's header: the computer that allocated it, and padding for alignment.
const HEAD: usize = 16;

/// Bytes, by computer.
type AllocatedBytes = [Cell<i64>; COMPUTERS_MAX];

thread_local! {
    /// What each holds now.
    static HELD: AllocatedBytes = const { [const { Cell::new(0) }; COMPUTERS_MAX] };
    /// The most that it has held.
    static MOST: AllocatedBytes = const { [const { Cell::new(0) }; COMPUTERS_MAX] };
}

/// What the servers hold when their load is over. A block that a server has passed to others counts as its own until they free it.
pub struct MemoryAfterLoad {
    held: AllocatedBytes,
    most: AllocatedBytes,
}

impl MemoryAfterLoad {
    /// Call it while the servers still run.
    pub fn measure() -> Self {
        Self { held: HELD.with(Clone::clone), most: MOST.with(Clone::clone) }
    }

    /// Describes the servers that held too much then, or did before. Call it after they have ended.
    ///
    /// What `erase_disks` frees is subtracted. A real server keeps its rows and logs in files, so they are no memory that it fails to free.
    pub fn judge(self, servers: u64, erase_disks: impl FnOnce()) -> Vec<String> {
        let with_disks = HELD.with(Clone::clone);
        erase_disks();
        let mut found = Vec::new();
        for server in 1..=servers {
            let (name, at) = (crate::server::name(server), server as usize);
            let on_disks = with_disks[at].get() - HELD.with(|held| held[at].get());
            let (most, left) = (self.most[at].get(), self.held[at].get() - on_disks);
            found.extend((most > MOST_BYTES).then(|| format!("{name} has held {most} bytes at once")));
            found.extend((left > LEFT_BYTES).then(|| format!("{name} holds {left} bytes after its load")));
            tracing::debug!(server, most, left, on_disks, "a server's memory");
        }
        found
    }
}

/// Forgets the most that the servers have held. The result tells the most that one of them has held in addition since.
pub fn growth(servers: u64) -> impl Fn() -> u64 {
    let before = HELD.with(Clone::clone);
    MOST.with(|most| most.iter().zip(&before).for_each(|(most, held)| most.set(held.get())));
    move || {
        let grown = |server: usize| MOST.with(|most| most[server].get().abs_diff(before[server].get()));
        (1..=servers as usize).map(grown).max().unwrap_or(0)
    }
}

fn count(computer: usize, bytes: i64) {
    let held = HELD.with(|held| {
        held[computer].set(held[computer].get() + bytes);
        held[computer].get()
    });
    if bytes > 0 {
        MOST.with(|most| most[computer].set(most[computer].get().max(held)));
    }
}

/// Wraps the real allocator, and counts.
struct PerComputerAllocator;

#[global_allocator]
static ALLOCATOR: PerComputerAllocator = PerComputerAllocator;

/// The layout with a header, and the block's offset in it.
fn with_head(layout: Layout) -> Option<(Layout, usize)> {
    let head = HEAD.max(layout.align());
    Some((Layout::from_size_align(layout.size().checked_add(head)?, head).ok()?, head))
}

#[allow(unsafe_code, reason = "only an allocator sees what is allocated")]
// SAFETY: blocks are those of `MiMalloc`, which are larger by a head that keeps their alignment and that no other code writes to.
unsafe impl GlobalAlloc for PerComputerAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let Some((whole, head)) = with_head(layout) else { return std::ptr::null_mut() };
        // SAFETY: it is not empty.
        let begin = unsafe { MiMalloc.alloc(whole) };
        if begin.is_null() {
            return begin;
        }
        let computer = computers::current().map_or(0, |computer| computer as usize % COMPUTERS_MAX);
        count(computer, layout.size() as i64);
        // SAFETY: the head has room for a number in front of the block, and is aligned for it.
        unsafe {
            begin.add(head).cast::<usize>().sub(1).write(computer);
            begin.add(head)
        }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        let Some((whole, head)) = with_head(layout) else { return };
        // SAFETY: it came from `alloc` with this layout.
        unsafe {
            count(block.cast::<usize>().sub(1).read(), -(layout.size() as i64));
            MiMalloc.dealloc(block.sub(head), whole);
        }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        let Some((whole, head)) = with_head(layout) else { return std::ptr::null_mut() };
        let Some(larger) = size.checked_add(head) else { return std::ptr::null_mut() };
        // SAFETY: it came from `alloc` with this layout; the head stays in front of what is kept.
        unsafe {
            let begin = MiMalloc.realloc(block.sub(head), whole, larger);
            if begin.is_null() {
                return begin;
            }
            let block = begin.add(head);
            count(block.cast::<usize>().sub(1).read(), size as i64 - layout.size() as i64);
            block
        }
    }
}
