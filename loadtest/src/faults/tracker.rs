//! What is broken at the moment, and which members have been broken since when. The judges need this to excuse a server after a fault, and
//! some clients reconnect at the moment of a failover.

use std::sync::Arc;

use tokio::sync::watch;

use crate::wait_times::WaitRecorder;

/// Shared by the tasks that break a cluster and those that judge it. Members are numbered in the order of their endpoints.
#[derive(Debug, Clone)]
pub struct FaultTracker {
    fault_state: Arc<watch::Sender<FaultState>>,
    waits: WaitRecorder,
}

/// The state at one moment.
#[derive(Debug, Clone, Default)]
pub struct FaultState {
    /// For each member, how often it was broken plus how often it recovered: it is broken while this is odd.
    turns: Vec<u64>,
    /// Number of faults so far.
    pub blows: u64,
}

impl FaultTracker {
    /// No faults, with this many members.
    pub fn new(members: usize) -> Self {
        let fault_state = FaultState { turns: vec![0; members], blows: 0 };
        Self { fault_state: Arc::new(watch::Sender::new(fault_state)), waits: WaitRecorder::default() }
    }

    /// A member is about to be broken.
    pub fn on_member_fault(&self, member: usize) {
        self.waits.on_server_fault(member);
        self.fault_state.send_modify(|fault_state| {
            fault_state.set_broken(member, true);
            fault_state.blows += 1;
        });
    }

    /// A member responds again.
    pub fn on_member_recovered(&self, member: usize) {
        self.waits.on_server_recovered(member);
        self.fault_state.send_modify(|fault_state| fault_state.set_broken(member, false));
    }

    /// A fault is about to happen that does not affect the members themselves: a region is split, or its leader moves.
    pub fn on_region_change(&self) {
        self.fault_state.send_modify(|fault_state| fault_state.blows += 1);
    }

    /// Whether every member runs.
    pub fn is_fine(&self) -> bool {
        self.fault_state.borrow().turns.iter().all(|turns| turns.is_multiple_of(2))
    }

    /// A member's turns so far; see `had_no_fault_since`.
    pub fn transitions(&self, member: usize) -> u64 {
        self.fault_state.borrow().turns.get(member).copied().unwrap_or(0)
    }

    /// Whether a member has had no fault since it had this many turns.
    pub fn had_no_fault_since(&self, member: usize, since: u64) -> bool {
        since.is_multiple_of(2) && self.transitions(member) == since
    }

    /// Notifies of every change.
    pub fn listen(&self) -> watch::Receiver<FaultState> {
        self.fault_state.subscribe()
    }

    /// How long clients wait.
    pub fn waits(&self) -> &WaitRecorder {
        &self.waits
    }
}

impl FaultState {
    fn set_broken(&mut self, member: usize, broken: bool) {
        if let Some(turns) = self.turns.get_mut(member)
            && turns.is_multiple_of(2) == broken
        {
            *turns += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_is_spared_only_if_nothing_was_done_to_it() {
        let fault_tracker = FaultTracker::new(2);
        let before = fault_tracker.transitions(1);
        fault_tracker.on_member_fault(0);
        fault_tracker.on_region_change();
        assert!(!fault_tracker.is_fine() && fault_tracker.had_no_fault_since(1, before));
        fault_tracker.on_member_fault(1);
        fault_tracker.on_member_fault(1);
        assert!(
            !fault_tracker.had_no_fault_since(1, before)
                && !fault_tracker.had_no_fault_since(1, fault_tracker.transitions(1)),
            "it is broken"
        );
        fault_tracker.on_member_recovered(1);
        fault_tracker.on_member_recovered(0);
        assert!(
            fault_tracker.is_fine()
                && !fault_tracker.had_no_fault_since(1, before)
                && fault_tracker.had_no_fault_since(1, fault_tracker.transitions(1))
        );
        assert_eq!(fault_tracker.listen().borrow().blows, 4);
    }
}
