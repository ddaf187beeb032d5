//! Small models of the rules in `docs/protocol.md`, one in each module. They share no code with the servers.
//!
//! A model is a document first: each of its actions names the rule and the code that it stands for. Its tests visit every reachable state.
//! They show that the rules hold together, and that each clause, switched off, gives a counterexample.
//!
//! Each model assumes what those above it show, so read them in this order:
//!
//! | Model | Shows |
//! |---|---|
//! | [`leadership`] | A leader that has been replaced gives no answer that misses its successor's writes |
//! | [`sequencer`] | Through failovers, the sequencer acts like one counter: no revision is used twice, and revisions follow real time |
//! | [`commit`] | Transactions and reads over two regions are serializable in the order of their revisions, and every lock ends |
//! | [`watch`] | A watch has exactly the events up to its frontier, through leader changes and a split |
//!
//! The second and third together are strict serializability: requests take effect in the order of their revisions, which is that of real time.
//!
//! No model has a clock, and raft is an abstract log: an entry is committed in one step, or is lost with its leader. All models leave out
//! membership changes, merges, compaction, leases, users, restores and recoveries. Each says what else it leaves out.

pub mod commit;
pub mod leadership;
#[cfg(test)]
mod search;
pub mod sequencer;
pub mod watch;
