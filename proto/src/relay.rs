//! How a call is wrapped for a placement member that passes it on to another process (rule V3).
//!
//! The member does not decode messages, so this works for every call, also for streams. The path gets a prefix, so that the member does
//! not take the call for its own.

use tonic::codegen::http::{HeaderValue, Request};

/// The name of the service, which is the prefix of the path.
pub const SERVICE: &str = "braid.Relay";
/// A header of responses that come from the target, and not from the member.
pub const RELAYED: &str = "braid-relayed";
/// The header with the target's address.
const TARGET: &str = "braid-relay-to";

/// Turns a call to `target` into one to a member.
pub fn wrap<B>(request: &mut Request<B>, target: HeaderValue) {
    *request.uri_mut() = format!("/{SERVICE}{}", request.uri().path()).parse().expect("two paths make a path");
    request.headers_mut().insert(TARGET, target);
}

/// Whether a call is to be passed on.
pub fn is_wrapped<B>(request: &Request<B>) -> bool {
    request.headers().contains_key(TARGET)
}

/// Undoes [`wrap`], and returns the target's address. `None`: the call was not wrapped. A call is passed on once at most, because this
/// removes the target.
pub fn unwrap<B>(request: &mut Request<B>) -> Option<String> {
    let target = request.headers_mut().remove(TARGET)?.to_str().ok()?.to_owned();
    *request.uri_mut() = request.uri().path().strip_prefix('/')?.strip_prefix(SERVICE)?.parse().ok()?;
    Some(target)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_is_passed_on_once_however_often_it_was_wrapped() {
        let mut request = Request::post("/braid.Sequencer/Number").body(()).unwrap();
        wrap(&mut request, HeaderValue::from_static("a:1"));
        assert_eq!(unwrap(&mut request).as_deref(), Some("a:1"));
        assert_eq!(request.uri(), "/braid.Sequencer/Number");
        wrap(&mut request, HeaderValue::from_static("a:1"));
        wrap(&mut request, HeaderValue::from_static("b:1"));
        assert_eq!([unwrap(&mut request), unwrap(&mut request)], [Some("b:1".to_owned()), None]);
    }
}
