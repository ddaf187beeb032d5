//! Finds out what a cluster did wrong, from the requests and answers of its clients. Uses no network, no clock and no files: a history may
//! come from real servers or from a simulation, and a few hundred requests are judged in a moment.
//!
//! A [`HistoryRecorder`] records puts, gets, transactions, deletes, compactions and watches, and then judges them. In this example, an
//! [`EtcdModel`](model::EtcdModel) of etcd answers:
//!
//! ```
//! # use braid_judges::model::{Dialect, EtcdModel};
//! # use braid_judges::{KvOpResponse, HistoryTime, HistoryRecorder, KvOpRequest};
//! # use braid_proto::etcd::etcdserverpb::{PutRequest, RequestOp, ResponseHeader, TxnRequest, request_op};
//! # use braid_proto::etcd::etcdserverpb::{WatchCreateRequest, WatchResponse};
//! # use braid_proto::etcd::mvccpb::Event;
//! # fn news(revision: i64, events: Vec<Event>) -> WatchResponse {
//! #     let header = Some(ResponseHeader { revision, ..ResponseHeader::default() });
//! #     WatchResponse { header, created: events.is_empty(), events, ..WatchResponse::default() }
//! # }
//! # let put = PutRequest { key: "k".into(), value: "2".into(), ..PutRequest::default() };
//! # let op = RequestOp { request: Some(request_op::Request::RequestPut(put)) };
//! # let txn = KvOpRequest::from(TxnRequest { success: vec![op], ..TxnRequest::default() });
//! # let key = WatchCreateRequest { key: "k".into(), prev_kv: true, ..WatchCreateRequest::default() };
//! let mut server = EtcdModel::new(Dialect::Etcd);
//! let mut record = HistoryRecorder::new(server.revision());
//! let watch = record.watches("n1", key);
//! record.on_watch_response(watch, HistoryTime(0), news(server.revision(), Vec::new()));
//! let requests = [KvOpRequest::put("k", "1"), txn, KvOpRequest::get("k"), KvOpRequest::delete("k"), KvOpRequest::compact(3)];
//! for (request, at) in requests.into_iter().zip([10, 20, 30, 40, 50]) {
//!     let (asked, before) = (record.on_request(7, HistoryTime(at), request.clone()), server.revision());
//!     record.on_response(asked, HistoryTime(at + 5), KvOpResponse::of(server.respond(&request)));
//!     let news = (before + 1..=server.revision()).map(|revision| news(revision, server.events(revision)));
//!     news.for_each(|news| record.on_watch_response(watch, HistoryTime(at + 6), news));
//! }
//! assert_eq!(record.judge()?.violations, []);
//! # Ok::<(), anyhow::Error>(())
//! ```
//!
//! If a lagging replica answers a get after the put was acknowledged, that is a violation:
//!
//! ```
//! # use braid_judges::model::{Dialect, EtcdModel};
//! # use braid_judges::{KvOpResponse, HistoryTime, HistoryRecorder, KvOpRequest};
//! let (mut leader, mut record) = (EtcdModel::new(Dialect::Etcd), HistoryRecorder::new(1));
//! let mut replica = leader.clone();
//! let put = record.on_request(1, HistoryTime(10), KvOpRequest::put("k", "1"));
//! record.on_response(put, HistoryTime(15), KvOpResponse::of(leader.respond(&KvOpRequest::put("k", "1"))));
//! let get = record.on_request(2, HistoryTime(20), KvOpRequest::get("k"));
//! record.on_response(get, HistoryTime(25), KvOpResponse::of(replica.respond(&KvOpRequest::get("k"))));
//! let violations = record.judge()?.violations;
//! assert!(violations[0].to_string().starts_with("real time: @1 was shown after @2 had been shown"));
//! # Ok::<(), anyhow::Error>(())
//! ```
//!
//! | Judge | What it checks |
//! |---|---|
//! | [`serializability`] | all requests took effect one after the other, in an order that matches real time |
//! | [`watches`] | every watch received exactly what it asked for |
//! | [`leases`], in the history of a [`HistoryRecorder`] | no lease ended early or left a key behind |
//! | [`durability`] | steady writers: no acknowledged write was lost; for runs too long to keep every request |
//! | [`differential`], with [`model`] and [`programs`] | what etcd must answer to random programs, field by field |
//!
//! A request without an answer may have been done at once, later, or never. So what happened at revisions that no answer claims must come
//! from another source: from the cluster's log ([`HistoryRecorder::logged`]), which a simulation has, or from reads at old revisions
//! ([`HistoryRecorder::missing`]). [`serializability::RequestGenerator`] and [`watches::draw`] create requests that make clients conflict.

pub mod differential;
pub mod durability;
mod history_time;
pub mod leases;
pub mod model;
pub mod programs;
pub mod random;
pub mod ranges;
mod recorder;
mod request;
mod response;
pub mod seeds;
pub mod serializability;
mod violation;
pub mod watches;

pub use history_time::HistoryTime;
pub use random::Random;
pub use recorder::{HistoryRecorder, RequestId, WatchId};
pub use request::KvOpRequest;
pub use response::{KvOpResponse, rules_out};
pub use serializability::SerializabilityVerdict;
pub use violation::Violation;
