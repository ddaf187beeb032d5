//! A request to stop, for commands and servers that run until they get one.

use tokio::sync::watch;

/// Notifies its holders when the process should stop. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Stop {
    wish: watch::Receiver<bool>,
}

impl Stop {
    /// Creates a request that is made by sending `true`, or by dropping the sender.
    pub fn by_hand() -> (watch::Sender<bool>, Self) {
        let (sender, wish) = watch::channel(false);
        (sender, Self { wish })
    }

    /// Resolves once the process should stop.
    pub async fn wanted(&self) {
        let mut wish = self.wish.clone();
        // An error means that the sender is gone, which also counts.
        let _ = wish.wait_for(|wanted| *wanted).await;
    }
}
