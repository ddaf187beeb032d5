//! Tables of requests and their results ([`script`] explains the notation), and random programs that are compared with the model of
//! etcd ([`random`]).

mod compares;
mod costs;
mod deletes;
pub(crate) mod etcd;
mod in_flight;
mod puts;
mod random;
mod ranges;
mod rows;
pub(crate) mod script;
mod transactions;
