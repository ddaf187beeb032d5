//! Rejects what nobody may send, on every port and before authentication.
//!
//! A browser sends a page's requests to any address that it can reach, and presents its user's client certificate. So a page could act as
//! that user or, without certificates and users, do anything.
//!
//! | Request | |
//! |---|---|
//! | gRPC's content type, no header that browsers add | accepted, unless it is from a command of a distant release ([`command_version`]) |
//! | gRPC's content type, `Origin` or `Sec-Fetch-Site` | rejected: a browser has sent it for a page |
//! | another content type, for a path that [`crate::paths`] reserves for gRPC | rejected: browsers allow every page to send that |
//! | another content type, for a path that is not in that table, or not on this port | rejected: there is no such page |
//! | everything else: pages, JSON | accepted here; a client port checks which web pages may use the path |
//!
//! Requests for pages whose paths have doubled slashes are redirected, as by Go's servers.
//!
//! The server's own pages are no exception, because they use JSON. A page from a domain that was pointed to this machine looks like one of
//! them.

use braid_control::command_version;
use http::header::{CONTENT_TYPE, LOCATION, ORIGIN, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri};
use tonic::Status;
use tonic::body::Body;

use crate::paths::{self, BrowserAccess, PortKind};

/// A header in which browsers state where a page has come from. Pages cannot change it.
static SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
const OF_A_PAGE: &str = "braid: web pages cannot use gRPC; use the JSON gateway under /v3/. A proxy that translates browser requests must \
     remove the Origin and Sec-Fetch-Site headers";
const NOT_GRPC: &str =
    "braid: this path is for gRPC calls, with the content type application/grpc. For JSON, use a path below /v3/\n";
/// The content type of gRPC. A suffix, such as `+proto`, may follow.
const GRPC: &[u8] = b"application/grpc";
/// The same as Go's.
const NO_PAGE: &str = "404 page not found\n";

/// The response to a request to `port` that is rejected, whoever the user is.
pub fn rejection<B>(port: PortKind, request: &Request<B>) -> Option<Response<Body>> {
    let (headers, path) = (request.headers(), request.uri().path());
    let refusal = match is_grpc(headers) {
        true if is_from_browser(headers) => Status::permission_denied(OF_A_PAGE).into_http(),
        true => return command_version::early_response(path, headers).map(Status::into_http),
        false => match paths::find(port, path).map(|row| row.pages) {
            Some(BrowserAccess::Rejected) => plain(StatusCode::UNSUPPORTED_MEDIA_TYPE, NOT_GRPC),
            Some(_) => return redirect(port, request.uri()),
            // Load balancers send this to see whether the server responds.
            None if request.method() == Method::OPTIONS => return None,
            None => {
                return Some(redirect(port, request.uri()).unwrap_or_else(|| plain(StatusCode::NOT_FOUND, NO_PAGE)));
            }
        },
    };
    tracing::warn!(path, origin = ?headers.get(ORIGIN), "rejected a gRPC call that may come from a browser");
    Some(refusal)
}

/// Whether a browser has sent the request for a page.
pub fn is_from_browser(headers: &HeaderMap) -> bool {
    headers.contains_key(ORIGIN) || headers.contains_key(&SITE)
}

/// Whether the request claims to be a gRPC call. As in Go, letter case does not matter, and gRPC-Web (`application/grpc-web`) is something
/// else.
pub fn is_grpc(headers: &HeaderMap) -> bool {
    let parts = headers.get(CONTENT_TYPE).and_then(|value| value.as_bytes().split_at_checked(GRPC.len()));
    parts.is_some_and(|(kind, rest)| kind.eq_ignore_ascii_case(GRPC) && matches!(rest, [] | [b'+' | b';', ..]))
}

/// Redirects a request for a page whose path has doubled slashes, such as `//health`: somebody has joined an address that ends with a slash
/// to a path. `None` for all others.
fn redirect(port: PortKind, uri: &Uri) -> Option<Response<Body>> {
    if !uri.path().contains("//") {
        return None;
    }
    let mut path = String::with_capacity(uri.path().len());
    for part in uri.path().split('/').filter(|part| !part.is_empty()) {
        path.push('/');
        path.push_str(part);
    }
    if uri.path().ends_with('/') {
        path.push('/');
    }
    paths::find(port, &path).filter(|row| row.pages != BrowserAccess::Rejected)?;
    let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    let to = HeaderValue::try_from(path + &query).ok()?;
    let mut response = plain(StatusCode::TEMPORARY_REDIRECT, "");
    response.headers_mut().insert(LOCATION, to);
    Some(response)
}

fn plain(status: StatusCode, text: &'static str) -> Response<Body> {
    let mut response = Response::new(Body::new(axum::body::Body::from(text)));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    /// HTTP status and, if present, gRPC status of the refusal.
    fn refused(path: &str, headers: &[(&str, &str)]) -> Option<(u16, Option<String>)> {
        let request = headers.iter().fold(Request::post(path), |request, (name, value)| request.header(*name, *value));
        let refusal = rejection(PortKind::Clients, &request.body(()).expect("a request"))?;
        let code = refusal.headers().get(Status::GRPC_STATUS).map(|code| code.to_str().expect("a number").to_owned());
        Some((refusal.status().as_u16(), code))
    }

    #[test]
    fn only_programs_make_grpc_calls() {
        let (call, grpc) = ("/etcdserverpb.KV/Put", ("content-type", "application/grpc"));
        assert_eq!(refused(call, &[grpc]), None);
        assert_eq!(refused(call, &[("content-type", "application/grpc+proto"), ("te", "trailers")]), None);
        let denied = Some((200, Some("7".to_owned())));
        assert_eq!(refused(call, &[grpc, ("origin", "http://a.example")]), denied);
        assert_eq!(refused(call, &[grpc, ("sec-fetch-site", "same-origin")]), denied);
        assert_eq!(refused(call, &[("content-type", "Application/gRPC; charset=utf-8")]), None);
        for kind in ["text/plain", "application/json", "application/grpc-web+proto", "application/grpc-web-text", ""] {
            assert_eq!(refused(call, &[("content-type", kind)]), Some((415, None)), "{kind}");
        }
        assert_eq!(refused(call, &[]), Some((415, None)));
    }

    #[test]
    fn a_command_of_a_distant_release_is_refused() {
        let from =
            |agent| refused("/braid.Admin/StoreSet", &[("content-type", "application/grpc"), ("user-agent", agent)]);
        assert_eq!(from("braid/0.1.0"), Some((200, Some("9".to_owned()))));
        assert_eq!(from(command_version::COMMAND_AGENT), None);
    }

    #[test]
    fn other_spellings_of_a_path_lead_to_no_other_rule() {
        let redirected = |path: &str| {
            let refusal = rejection(PortKind::Clients, &Request::get(path).body(()).expect("a request"))?;
            let to = refusal.headers().get(LOCATION).map(|to| to.to_str().expect("text").to_owned());
            Some((refusal.status().as_u16(), to))
        };
        let to = |path: &str| Some((307, Some(path.to_owned())));
        assert_eq!(redirected("//health?serializable=true"), to("/health?serializable=true"));
        assert_eq!(redirected("//console//"), to("/console/"));
        assert_eq!(redirected("//v3/kv//range"), to("/v3/kv/range"));
        assert_eq!(redirected("/v3//kv/range"), to("/v3/kv/range"));
        for path in [
            "//etcdserverpb.KV/Put",
            "//a.example/health",
            "/%65tcdserverpb.KV/Put",
            "/Health",
            "/health/",
            "/CONSOLE/api/StoreList",
        ] {
            assert_eq!(redirected(path), Some((404, None)), "{path}");
        }
        // Everything below such a path is for gRPC, however it is spelled.
        assert_eq!(redirected("/etcdserverpb.KV/%50ut"), Some((415, None)));
    }

    #[test]
    fn pages_and_json_have_rules_of_their_own() {
        let of_a_page = [("content-type", "text/plain"), ("origin", "http://a.example")];
        for path in ["/health", "/console/main.js", "/console/api/StoreList", "/v3/kv/put"] {
            assert_eq!(refused(path, &of_a_page), None, "{path}");
        }
        for path in ["/", "/favicon.ico", "/braid.Invented/Call"] {
            assert_eq!(refused(path, &of_a_page), Some((404, None)), "{path}");
        }
        let options = Request::options("/").body(()).expect("a request");
        assert!(rejection(PortKind::Clients, &options).is_none(), "a load balancer looks whether somebody is there");
    }
}
