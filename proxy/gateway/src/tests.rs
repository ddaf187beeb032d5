//! Conversions in both directions.

use braid_proto::etcd::etcdserverpb::compare::TargetUnion;
use braid_proto::etcd::etcdserverpb::{Compare, RangeRequest, WatchCreateRequest};
use prost::Message as _;

use super::*;

mod random_messages;

fn id(name: &str) -> MessageId {
    Schema::etcd().message(&format!("etcdserverpb.{name}")).expect("a message of etcd's")
}

/// Parses a request body like the gateway.
fn body(name: &str, text: &[u8]) -> Result<Vec<u8>, MalformedJson> {
    match JsonScanner::default().next(text, true)? {
        Some(value) => read(Schema::etcd(), id(name), &text[value]),
        None => Ok(Vec::new()),
    }
}

fn range(text: &str) -> RangeRequest {
    let bytes = body("RangeRequest", text.as_bytes()).unwrap_or_else(|error| panic!("{text}: {error}"));
    RangeRequest::decode(&bytes[..]).expect("a message")
}

fn refused(text: &str) -> String {
    body("RangeRequest", text.as_bytes()).expect_err(text).0
}

#[test]
fn every_path_leads_to_a_method() {
    let unary = route("kv/range").expect("a path");
    assert_eq!((unary.method, unary.is_server_streaming), ("/etcdserverpb.KV/Range", false));
    assert!(route("watch").is_some_and(|watch| watch.is_client_streaming && watch.is_server_streaming));
    assert!(
        route("election/observe").is_some_and(|observe| !observe.is_client_streaming && observe.is_server_streaming)
    );
    assert!(route("kv").is_none() && route("kv/range/").is_none());
}

#[test]
fn takes_what_etcd_takes() {
    assert_eq!(range("  ").key, "");
    assert_eq!(range(r#"{"key":"/+8="}"#).key[..], [0xff, 0xef]);
    assert_eq!(range(r#"{"key":"_-8"} what follows"#).key[..], [0xff, 0xef]);
    assert_eq!(range(r#"{"key":null,"unknown":[{"a":"}"},[]],"rangeEnd":"AA=="}"#).range_end[..], [0]);
    for limit in ["7", "\"7\"", "7.0", "70e-1", "0.7E1", "\"0.7e+1\""] {
        assert_eq!(range(&format!("{{\"limit\":{limit}}}")).limit, 7, "{limit}");
    }
    for (order, number) in [("\"DESCEND\"", 2), ("2", 2), ("\"SIDEWAYS\"", 0), ("77", 77)] {
        assert_eq!(range(&format!("{{\"sort_order\":{order}}}")).sort_order, number, "{order}");
    }
    let zero = body("Compare", br#"{"version":"0"}"#).expect("a message");
    assert_eq!(Compare::decode(&zero[..]).expect("one").target_union, Some(TargetUnion::Version(0)));
    let filters = body("WatchCreateRequest", br#"{"filters":["NODELETE",0],"watch_id":-3}"#).expect("a message");
    let watch = WatchCreateRequest::decode(&filters[..]).expect("one");
    assert_eq!((watch.filters, watch.watch_id), (vec![1, 0], -3));
    let user = body("AuthUserAddRequest", "{\"name\":\"\\u00e4\\ud83d\\ude00\\n\\/ö\"}".as_bytes()).expect("a message");
    assert_eq!(String::from_utf8_lossy(&user[2..]), "ä😀\n/ö");
}

/// etcd 3.7.1 rejected each of these texts with the same message.
#[test]
fn refuses_in_etcds_words() {
    let cases = [
        ("hello", "invalid character 'h' looking for beginning of value"),
        ("{\"key\"", "unexpected EOF"),
        ("{\"limit\":-", "unexpected EOF"),
        ("{\"key\" 1}", "invalid character '1' after object key"),
        ("{\"key\":1,}", "invalid character '}' looking for beginning of object key string"),
        ("{\"key\":\"a\"'", "invalid character '\\'' after object key:value pair"),
        ("{\"key\":[1\"", "invalid character '\"' after array element"),
        ("{\"key\":01}", "invalid character '1' after object key:value pair"),
        ("{\"key\":1.x}", "invalid character 'x' after decimal point in numeric literal"),
        ("{\"key\":1ex}", "invalid character 'x' in exponent of numeric literal"),
        ("{\"key\":-x}", "invalid character 'x' in numeric literal"),
        ("{\"key\":trux}", "invalid character 'x' in literal true (expecting 'e')"),
        ("{\"key\":\"\n\"}", "invalid character '\\n' in string literal"),
        ("{\"key\":\"\\x\"}", "invalid character 'x' in string escape code"),
        ("{\"key\":\"\\u00x\"}", "invalid character 'x' in \\u hexadecimal character escape"),
        ("[]", "proto: syntax error (line 1:1): unexpected token ["),
        ("null", "proto: syntax error (line 1:1): unexpected token null"),
        ("12", "proto: syntax error (line 1:1): unexpected token 12"),
        ("{\"key\":\"x!\"}", "proto: (line 1:8): invalid value for bytes field key: \"x!\""),
        ("\n{\"ä\":1,\n \"limit\":\"x\"}", "proto: (line 2:10): invalid value for int64 field limit: \"x\""),
        ("{\"limit\":1.5}", "proto: (line 1:10): invalid value for int64 field limit: 1.5"),
        (
            "{\"limit\":\"9223372036854775808\"}",
            "proto: (line 1:10): invalid value for int64 field limit: \"9223372036854775808\"",
        ),
        ("{\"keys_only\":\"true\"}", "proto: (line 1:14): invalid value for bool field keysOnly: \"true\""),
        ("{\"key\":\"\",\"key\":\"\"}", "proto: (line 1:11): duplicate field \"key\""),
        ("{\"range_end\":\"\",\"rangeEnd\":\"\"}", "proto: (line 1:17): duplicate field \"rangeEnd\""),
        ("{\"key\":{}}", "proto: (line 1:8): invalid value for bytes field key: {"),
    ];
    for (text, words) in cases {
        assert_eq!(refused(text), words, "{text}");
    }
    let twice = body("Compare", br#"{"version":1,"lease":2}"#).expect_err("two of a oneof");
    assert_eq!(
        twice.0,
        "proto: (line 1:14): error parsing \"lease\", oneof etcdserverpb.Compare.target_union is already set"
    );
    let list = body("TxnRequest", br#"{"compare":{}}"#).expect_err("no list");
    assert_eq!(list.0, "proto: syntax error (line 1:12): unexpected token {");
}

#[test]
fn depth_is_bounded() {
    let nested = |levels: usize| {
        let open = r#"{"success":[{"request_txn":"#.repeat(levels);
        body("TxnRequest", format!("{open}{{}}{}", "}]}".repeat(levels)).as_bytes())
    };
    assert!(nested(40).is_ok());
    assert_eq!(nested(60).expect_err("too deep").0, "proto: exceeded max recursion depth");
    let lists = format!("{{\"unknown\":{}", "[".repeat(20_000));
    assert_eq!(refused(&lists), "exceeded max depth");
}

#[test]
fn finds_values_one_after_the_other_however_they_are_cut() {
    let text = br#" {"a":"}\""} [1,{}]7 "x"{} "#;
    let expected: [&[u8]; 5] = [br#"{"a":"}\""}"#, b"[1,{}]", b"7", b"\"x\"", b"{}"];
    for size in 1..text.len() {
        let (mut scan, mut buffer, mut found) = (JsonScanner::default(), Vec::new(), Vec::new());
        let mut chunks = text.chunks(size).peekable();
        while let Some(chunk) = chunks.next() {
            buffer.extend_from_slice(chunk);
            while let Some(value) = scan.next(&buffer, chunks.peek().is_none()).expect("JSON") {
                found.push(buffer[value.clone()].to_vec());
                buffer.drain(..value.end);
            }
        }
        assert_eq!(found, expected, "{size} bytes at once");
    }
}

#[test]
fn errors_look_as_in_etcd() {
    let text = String::from_utf8(error_text(3, "a \"b\"\n\u{1}ä")).expect("UTF-8");
    assert_eq!(text, r#"{"code":3,"message":"a \"b\"\n\u0001ä"}"#);
    assert_eq!((http_status(5), http_status(14), http_status(99)), (404, 503, 500));
}
