//! A flood on a thread of its own, which can be followed second by second.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::bail;
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, spawn_blocking};

use super::{FloodPeriod, FloodPlan, FloodStats};

/// A flood that has started. It stops if this is dropped.
#[derive(Debug)]
pub struct FloodHandle {
    stop: Arc<AtomicBool>,
    seconds: mpsc::UnboundedReceiver<FloodPeriod>,
    thread: JoinHandle<anyhow::Result<FloodStats>>,
}

impl FloodHandle {
    /// Must be called inside a runtime.
    pub fn start(flood: FloodPlan) -> Self {
        let (stop, (sender, seconds)) = (Arc::new(AtomicBool::new(false)), mpsc::unbounded_channel());
        let is_stopped = Arc::clone(&stop);
        let thread = spawn_blocking(move || flood.run_with_progress(&is_stopped, |second| _ = sender.send(second)));
        Self { stop, seconds, thread }
    }

    /// The seconds that have passed since the last call; waits for one. They are kept until then, so call this or [`Self::finish`].
    pub async fn seconds(&mut self) -> anyhow::Result<Vec<FloodPeriod>> {
        let mut seconds = Vec::new();
        if self.seconds.recv_many(&mut seconds, usize::MAX).await == 0 {
            (&mut self.thread).await??;
            bail!("the flood has ended");
        }
        Ok(seconds)
    }

    /// Makes no further request due.
    pub fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    /// Waits until the flood is over, and every request has an outcome.
    pub async fn finish(mut self) -> anyhow::Result<FloodStats> {
        self.seconds.close();
        (&mut self.thread).await?
    }
}

impl Drop for FloodHandle {
    fn drop(&mut self) {
        self.stop();
    }
}
