//! Growing clusters that are started here as separate processes, and moves inside them.
//!
//! | To | Module |
//! |---|---|
//! | give every thread a core of its own, in slow motion | `dilation` |
//! | load a data set, distributed over all regions | `fill` |
//! | run a steady load and measure any part of it | `foreground` |
//! | measure how long puts in one region are interrupted | `probe` |
//! | wait until a cluster is balanced, and count what moved | `balance` |
//! | sum up what the processes do | `usage` |
//! | measure what more stores gain and cost | `growth` |
//! | measure splits, leadership transfers, moves and a rebalance | `moves` |

pub mod balance;
pub mod dilation;
pub mod fill;
pub mod foreground;
pub mod growth;
pub mod moves;
pub mod probe;
pub mod usage;

/// Ends early with an error if the user interrupts or the system asks to stop, so that everything is cleaned up.
pub async fn unless_interrupted<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let mut terminated = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
    tokio::select! {
        done = work => done,
        interrupted = tokio::signal::ctrl_c() => {
            interrupted?;
            anyhow::bail!("interrupted")
        }
        _ = terminated.recv() => anyhow::bail!("asked to stop"),
    }
}
