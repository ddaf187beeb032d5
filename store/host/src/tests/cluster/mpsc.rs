//! The standard channel, with a receiver that lets simulated hosts run while it waits.

use std::ops::Deref;
use std::sync::mpsc::{self, RecvError};
pub use std::sync::mpsc::{Sender, TryRecvError};

use braid_world::world;

use super::eventually;

pub struct Receiver<T>(mpsc::Receiver<T>);

pub fn channel<T>() -> (Sender<T>, Receiver<T>) {
    let (sender, receiver) = mpsc::channel();
    (sender, Receiver(receiver))
}

impl<T> Receiver<T> {
    pub fn recv(&self) -> Result<T, RecvError> {
        if !world::is_simulated() {
            return self.0.recv();
        }
        eventually("an answer", || match self.0.try_recv() {
            Err(TryRecvError::Empty) => None,
            received => Some(received.map_err(|_| RecvError)),
        })
    }
}

/// The other blocking methods need real threads.
impl<T> Deref for Receiver<T> {
    type Target = mpsc::Receiver<T>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}
