//! Records the panics of simulated servers. tokio reports a panic only to code that awaits the task; here none is missed.

use std::cell::RefCell;
use std::panic;
use std::sync::Once;

use braid_world::world;

use crate::net;

thread_local! {
    static MESSAGES: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

/// Records the panics of this thread from now on.
pub fn listen() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let usual = panic::take_hook();
        panic::set_hook(Box::new(move |info| match world::is_simulated() {
            // Tasks of a crashed process find that their disk ignores them.
            true if net::is_muted() => {}
            true => MESSAGES.with_borrow_mut(|messages| messages.push(info.to_string())),
            false => usual(info),
        }));
    });
    MESSAGES.take();
}

/// Whether there was a panic.
pub fn any() -> bool {
    MESSAGES.with_borrow(|messages| !messages.is_empty())
}

/// The messages of all panics.
pub fn messages() -> Vec<String> {
    MESSAGES.take()
}
