//! What commands share: the [`client`] by which they reach a cluster, values of flags, and the terminal.

pub mod client;
pub mod confirm;
pub mod duration;
pub mod key_text;
pub mod progress;
pub mod security;
pub mod stop;
pub mod terminal;
