//! The contents of audit records.

use braid_control::pb;
use braid_proto::error;
use braid_proto::etcd::etcdserverpb::{PutRequest, RequestOp, ResponseOp};
use braid_proto::key::user_key;
use braid_scripts::rng::TestRng;
use serde_json::{Value, json};

use super::*;

fn new_record() -> AuditRecord {
    AuditRecord::new("client", "Txn".into(), RemoteCaller::default())
}

fn parsed(record: &AuditRecord) -> Value {
    let members = record.to_json();
    assert!(members.bytes().all(|byte| matches!(byte, b' '..=b'~')), "{members:?}");
    serde_json::from_str(&format!("{{{members}}}")).expect("JSON")
}

fn unescaped(text: &Value) -> Vec<u8> {
    let mut parts = text.as_str().expect("a string").split("\\x");
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        let (hex, rest) = part.split_at(2);
        bytes.push(u8::from_str_radix(hex, 16).expect("two digits"));
        bytes.extend(rest.bytes());
    }
    bytes
}

#[test]
fn no_name_or_key_forges_an_audit_line() {
    let pieces =
        ["\n", "\r", "\"", "\\", "\\x0a", "\\u0022", "\u{2028}", "\x1b[2K", "\"}\n{\"", "\",\"result\":\"ok", "a"];
    for seed in 0..1_000 {
        let mut rng = TestRng::new(seed);
        let name: String = (0..rng.roll(8)).map(|_| rng.choose(&pieces)).collect();
        let length = rng.roll(8);
        let key = [rng.bytes(length), rng.choose(&pieces).as_bytes().to_vec()].concat();
        let remote =
            RemoteCaller { address: name.as_str().into(), user: Some(name.as_str().into()), ..Default::default() };
        let mut record = AuditRecord::new("client", name.clone().into(), remote);
        record.text("role", &name).key("delete", &key, &key);
        let line = parsed(&record);
        assert_eq!(line.as_object().expect("an object").len(), 7, "seed {seed}");
        assert_eq!(line["result"], "unknown", "seed {seed}");
        for text in [&line["user"], &line["address"], &line["method"], &line["object"]["role"]] {
            assert_eq!(unescaped(text), name.as_bytes(), "seed {seed}");
        }
        for field in ["key", "range_end"] {
            assert_eq!(unescaped(&line["keys"][0][field]), key, "seed {seed}");
        }
    }
}

#[test]
fn oversized_audit_record_is_cut_and_says_so() {
    let mut record = new_record();
    (0..1_000).for_each(|_| record.key("put", &[b'k'; 2_000], b""));
    let line = parsed(&record);
    assert_eq!(line["keys"][0]["key"], "k".repeat(1_024) + "\\...");
    assert_eq!(line["keys_omitted"], 1_000 - line["keys"].as_array().expect("keys").len());
}

#[test]
fn polls_are_logged_once_per_connection_and_user() {
    let (pollers, [first, second]) = (Pollers::default(), ["host:1"; 2].map(Arc::<str>::from));
    let kinds = [(&first, "root"), (&first, "root"), (&first, "ann"), (&second, "root")].map(|(address, user)| {
        let mut record = new_record();
        record.remote = RemoteCaller { address: Arc::clone(address), user: Some(user.into()), ..Default::default() };
        record.kind = AuditKind::Admin;
        pollers.log_only_first(&mut record);
        record.kind
    });
    assert_eq!(kinds, [AuditKind::Admin, AuditKind::Access, AuditKind::Admin, AuditKind::Admin]);
}

#[test]
fn only_a_failed_check_is_audited_as_denied_and_a_timeout_as_unknown() {
    let result = |call: fn() -> Status| {
        let mut record = Some(Box::new(new_record()));
        let status = enter(&mut record, call);
        let mut record = record.expect("it is given back");
        record.end(Some(&status));
        parsed(&record)["result"].clone()
    };
    assert_eq!(result(|| error::TIMEOUT.into()), "unknown");
    // As when root adds a user without a name.
    assert_eq!(result(|| error::USER_EMPTY.into()), "failed");
    assert_eq!(result(|| deny(error::USER_EMPTY)), "denied");
}

#[test]
fn split_and_scatter_are_audited_with_etcd_keys() {
    let (mut record, key) = (new_record(), user_key(b"/a"));
    pb::AdminSplitRequest { key: key.clone(), ..Default::default() }.describe(&mut record);
    pb::ScatterRequest { start: key, ..Default::default() }.describe(&mut record);
    assert_eq!(
        parsed(&record)["object"],
        json!({"region": "0", "key": "/a", "start": "/a", "end": "", "regions": "[]"})
    );
}

#[test]
fn audited_txn_lists_the_writes_that_ran() {
    let op = |request| RequestOp { request: Some(request) };
    let put = |key: &'static str| op(Request::RequestPut(PutRequest { key: key.into(), ..PutRequest::default() }));
    let inner = TxnRequest { compare: Vec::new(), success: vec![put("b")], failure: vec![put("c")] };
    let success = vec![put("a"), op(Request::RequestTxn(inner))];
    let txn = TxnRequest { compare: Vec::new(), success, failure: vec![put("d")] };
    let mut record = new_record();
    describe_txn(&mut record, &txn, None);
    assert_eq!(parsed(&record)["keys"].as_array().map(Vec::len), Some(4));

    let failed = ResponseOp { response: Some(Response::ResponseTxn(TxnResponse::default())) };
    let response = TxnResponse { header: None, succeeded: true, responses: vec![ResponseOp::default(), failed] };
    describe_txn(&mut record, &txn, Some(&response));
    assert_eq!(parsed(&record)["keys"], json!([{"op": "put", "key": "a"}, {"op": "put", "key": "c"}]));
}
