//! The tests of the simulation, in one program because each program links the whole server.

mod admission;
mod checkers;
mod costs;
mod disaster;
mod explore;
mod hidden_pauses;
mod hot_keys;
mod kinds;
mod programs;
mod recoveries;
mod rules;
mod seeds;
mod upgrade;
