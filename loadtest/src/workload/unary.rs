//! Operations that are one request with one answer, without a connection, so that any client can send them.

use braid_proto::etcd::etcdserverpb::{PutResponse, RangeResponse, TxnResponse};
use prost::{DecodeError, Message};
use tonic::Status;

use super::get::Get;
use super::put::Put;
use super::txn::Txn;
use super::{Kind, Trouble, get};

/// One worker's operations.
pub enum Unary {
    Get(Get),
    Put(Put),
    /// Compare and put.
    Txn(Txn),
}

impl Unary {
    /// The path of the gRPC method that every request calls.
    pub fn path(&self) -> &'static str {
        match self {
            Self::Get(_) => "/etcdserverpb.KV/Range",
            Self::Put(_) => "/etcdserverpb.KV/Put",
            Self::Txn(_) => "/etcdserverpb.KV/Txn",
        }
    }

    /// Appends the next request.
    pub fn write(&mut self, out: &mut Vec<u8>) {
        let written = match self {
            Self::Get(get) => get.request().encode(out),
            Self::Put(put) => put.request().encode(out),
            Self::Txn(txn) => txn.request().encode(out),
        };
        written.expect("a vector grows");
    }

    /// Reads the response to the last request.
    pub fn read(&mut self, response: &[u8]) -> Result<Kind, Trouble> {
        let malformed = |error: DecodeError| Status::internal(format!("the server sent a malformed response: {error}"));
        match self {
            Self::Get(_) => get::found(&RangeResponse::decode(response).map_err(malformed)?),
            Self::Put(_) => {
                PutResponse::decode(response).map_err(malformed)?;
                Ok(Kind::Put)
            }
            Self::Txn(txn) => txn.learn(&TxnResponse::decode(response).map_err(malformed)?),
        }
    }
}
