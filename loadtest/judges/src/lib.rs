//! Finds out what a cluster did wrong, from the requests and answers of its clients. Uses no network, no clock and no files: a history may
//! come from real servers or from a simulation, and a few hundred requests are judged in a moment.
//!
//! A [`Recorder`] records puts, gets, transactions, deletes, compactions and watches, and then judges them. In this example, a
//! [`Model`](model::Model) of etcd answers:
//!
//! ```
//! # use braid_judges::model::{Dialect, Model};
//! # use braid_judges::{Answer, Moment, Recorder, Request};
//! # use braid_proto::etcd::etcdserverpb::{PutRequest, RequestOp, ResponseHeader, TxnRequest, request_op};
//! # use braid_proto::etcd::etcdserverpb::{WatchCreateRequest, WatchResponse};
//! # use braid_proto::etcd::mvccpb::Event;
//! # fn news(revision: i64, events: Vec<Event>) -> WatchResponse {
//! #     let header = Some(ResponseHeader { revision, ..ResponseHeader::default() });
//! #     WatchResponse { header, created: events.is_empty(), events, ..WatchResponse::default() }
//! # }
//! # let put = PutRequest { key: "k".into(), value: "2".into(), ..PutRequest::default() };
//! # let op = RequestOp { request: Some(request_op::Request::RequestPut(put)) };
//! # let txn = Request::from(TxnRequest { success: vec![op], ..TxnRequest::default() });
//! # let key = WatchCreateRequest { key: "k".into(), prev_kv: true, ..WatchCreateRequest::default() };
//! let mut server = Model::new(Dialect::Etcd);
//! let mut record = Recorder::new(server.revision());
//! let watch = record.watches("n1", key);
//! record.told(watch, Moment(0), news(server.revision(), Vec::new()));
//! let requests = [Request::put("k", "1"), txn, Request::get("k"), Request::delete("k"), Request::compact(3)];
//! for (request, at) in requests.into_iter().zip([10, 20, 30, 40, 50]) {
//!     let (asked, before) = (record.asks(7, Moment(at), request.clone()), server.revision());
//!     record.answered(asked, Moment(at + 5), Answer::of(server.answer(&request)));
//!     let news = (before + 1..=server.revision()).map(|revision| news(revision, server.events(revision)));
//!     news.for_each(|news| record.told(watch, Moment(at + 6), news));
//! }
//! assert_eq!(record.judge()?.violations, []);
//! # Ok::<(), anyhow::Error>(())
//! ```
//!
//! If a lagging replica answers a get after the put was acknowledged, that is a violation:
//!
//! ```
//! # use braid_judges::model::{Dialect, Model};
//! # use braid_judges::{Answer, Moment, Recorder, Request};
//! let (mut leader, mut record) = (Model::new(Dialect::Etcd), Recorder::new(1));
//! let mut replica = leader.clone();
//! let put = record.asks(1, Moment(10), Request::put("k", "1"));
//! record.answered(put, Moment(15), Answer::of(leader.answer(&Request::put("k", "1"))));
//! let get = record.asks(2, Moment(20), Request::get("k"));
//! record.answered(get, Moment(25), Answer::of(replica.answer(&Request::get("k"))));
//! let violations = record.judge()?.violations;
//! assert!(violations[0].to_string().starts_with("real time: @1 was shown after @2 had been shown"));
//! # Ok::<(), anyhow::Error>(())
//! ```
//!
//! | Judge | What it checks |
//! |---|---|
//! | [`serializability`] | all requests took effect one after the other, in an order that matches real time |
//! | [`watches`] | every watch received exactly what it asked for |
//! | [`leases`] | no lease ended early or left a key behind; a [`Recorder`] judges leases too |
//! | [`durability`] | steady writers: no acknowledged write was lost; for runs too long to keep every request |
//! | [`differential`], with [`model`] and [`programs`] | what etcd must answer to random programs, field by field |
//!
//! A request without an answer may have been done at once, later, or never. So what happened at revisions that no answer claims must come
//! from another source: from the cluster's log ([`Recorder::logged`]), which a simulation has, or from reads at old revisions
//! ([`Recorder::missing`]). [`serializability::Generator`] and [`watches::draw`] create requests that make clients conflict.

mod answer;
pub mod differential;
pub mod durability;
pub mod leases;
pub mod model;
mod moment;
pub mod programs;
pub mod random;
pub mod ranges;
mod recorder;
mod request;
pub mod seeds;
pub mod serializability;
mod violation;
pub mod watches;

pub use answer::{Answer, rules_out};
pub use moment::Moment;
pub use random::Random;
pub use recorder::{Recorder, RequestId, WatchId};
pub use request::Request;
pub use serializability::Verdict;
pub use violation::Violation;
