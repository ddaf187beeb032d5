//! A request to stop, for commands and servers that run until they get one.

use tokio::sync::watch;

/// Notifies its holders when the process should stop. Cheap to clone.
#[derive(Clone, Debug)]
pub struct StopSignal {
    receiver: watch::Receiver<bool>,
}

impl StopSignal {
    /// Creates a request that is made by sending `true`, or by dropping the sender.
    pub fn manual() -> (watch::Sender<bool>, Self) {
        let (sender, wish) = watch::channel(false);
        (sender, Self { receiver: wish })
    }

    /// Resolves once the process should stop.
    pub async fn requested(&self) {
        let mut wish = self.receiver.clone();
        // An error means that the sender is gone, which also counts.
        let _ = wish.wait_for(|wanted| *wanted).await;
    }
}
