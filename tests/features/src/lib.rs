//! Depends on every external crate of the workspace, with every feature that some member uses, and has no code.
//!
//! Cargo enables features by the packages that a command selects, so `cargo test -p NAME` would compile its own variant of most
//! dependencies. Every member has this crate as a dev-dependency, so all selections share one build. Programs for users do not include it.
//! `.ci/lint-features.sh` checks that the list is complete.
