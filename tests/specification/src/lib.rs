//! Small models of the rules in `docs/protocol.md`, one in each module. They share no code with the servers.
//!
//! A model is a document first: each of its actions names the rule and the code that it stands for. Its tests visit every reachable state.
//! They show that the rules hold together, and that each clause, switched off, gives a counterexample.

pub mod leadership;
