//! All schedulers together on simulated clusters, from many starting states, with lost orders and stores that die.

mod backoff;
mod convergence;
mod deletes;
mod drain;
mod empty;
mod failure_domains;
mod full;
mod gathering;
mod growth;
mod idle;
mod idle_cost;
mod leader_colocation;
mod load;
mod low_space;
mod mismatches;
mod moves;
mod only_copies;
mod partners;
mod removal;
mod repair;
mod resizing;
mod scripts;
mod sim;
mod spread;
mod tolerance;
mod zones;

use sim::Sim;
