//! What a simulation replaces for the commands, in addition to [`braid_world::world`]: their buckets and their output.
//!
//! A simulation has one thread, so blocking work runs to its end there without waiting for a task.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use object_store::ObjectStore;

/// The surroundings of the commands on one thread.
pub trait SimulatedCommandEnv {
    /// The bucket of this name. Its `get_range` must not wait, because blocking work calls it.
    fn bucket(&self, name: &str) -> Arc<dyn ObjectStore>;

    /// Takes a line of stdout or stderr.
    fn print(&self, line: &str);
}

thread_local! {
    static HERE: RefCell<Option<Rc<dyn SimulatedCommandEnv>>> = const { RefCell::new(None) };
}

/// From now on, commands on this thread run in `simulated`; `None`: on the machine again.
pub fn simulate(simulated: Option<Rc<dyn SimulatedCommandEnv>>) {
    HERE.set(simulated);
}

pub(crate) fn here() -> Option<Rc<dyn SimulatedCommandEnv>> {
    HERE.with_borrow(Option::clone)
}
