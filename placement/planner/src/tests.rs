//! All schedulers together on simulated clusters, from many starting states, with lost orders and stores that die.

mod drain;
mod empty;
mod flat;
mod full;
mod gather;
mod growth;
mod idle;
mod load;
mod moves;
mod places;
mod removal;
mod repair;
mod rest;
mod room;
mod scripts;
mod sim;
mod spread;
mod teams;
mod zones;

use sim::Sim;
