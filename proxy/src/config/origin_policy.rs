//! Decides which hosts and web pages are served over HTTP.
//!
//! A page from another server can only read responses if a header allows it (CORS). And the owner of a domain can point it to this machine,
//! so that pages from there appear to come from this server (DNS rebinding). Then only the host name in the request shows the difference.
//! So a page without TLS counts as this server's own only under a name that no stranger controls. Other programs may use any name.

use std::net::IpAddr;

use http::header::{
    ACCEPT_LANGUAGE, ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN, HOST,
    ORIGIN, UPGRADE, USER_AGENT,
};
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode};
use tonic::body::Body;

use crate::paths::BrowserAccess;

const NOT_ALLOWED: &str = "braid: rejected a request from an origin that --cors does not allow";
const NOT_OWN: &str = "braid: rejected a cross-origin request to the console API. If you use a reverse proxy, configure it to forward \
     the Host header";

const UNKNOWN_NAME: &str = "braid: rejected a request from a page whose host name this server does not have. If the name is yours, add \
     the page's origin to --cors, or use https://";

/// What is served over HTTP, and to which clients.
#[derive(Clone, Debug)]
pub struct OriginPolicy {
    pub gateway: bool,
    /// Pages of other servers that may use this one, as scheme, host and port. If it contains `*`, all may.
    pub origins: Vec<String>,
    /// Host names that are accepted without TLS. If empty or if it contains `*`, all are.
    pub hosts: Vec<String>,
    /// The host names in this server's client URLs.
    pub own_hosts: Vec<String>,
}

impl Default for OriginPolicy {
    fn default() -> Self {
        Self { gateway: true, origins: Vec::new(), hosts: Vec::new(), own_hosts: Vec::new() }
    }
}

impl OriginPolicy {
    /// Rejects a request without TLS if its host name is not accepted.
    pub fn rejection<B>(&self, request: &Request<B>) -> Option<Response<Body>> {
        if self.hosts.is_empty() || has_wildcard(&self.hosts) {
            return None;
        }
        let given = request.headers().get(HOST).map(|host| String::from_utf8_lossy(host.as_bytes()));
        let given = given.as_deref().or(request.uri().authority().map(|authority| authority.as_str()));
        let host = host_of(given.unwrap_or_default());
        if self.hosts.iter().any(|known| known.eq_ignore_ascii_case(host)) {
            return None;
        }
        tracing::warn!(host, "rejected an HTTP request for a host that is not in --host-whitelist");
        let text = format!(
            "braid: {host:?} is not in --host-whitelist. If this server has that name, add it there, or use TLS.\n"
        );
        let mut response = Response::new(Body::new(axum::body::Body::from(text)));
        *response.status_mut() = StatusCode::MISDIRECTED_REQUEST;
        Some(response)
    }

    /// Why a web page may not send this request, if `pages` may use its path. Although the page could not read the response, the request
    /// would be carried out.
    pub fn rejects_page<B>(&self, pages: BrowserAccess, request: &Request<B>) -> Option<&'static str> {
        let why = match pages {
            _ if is_programs_websocket(request.headers()) => return None,
            BrowserAccess::Own => NOT_OWN,
            BrowserAccess::Allowed if self.allowed_origin(pages, request.headers()).is_none() => NOT_ALLOWED,
            BrowserAccess::Allowed | BrowserAccess::Rejected | BrowserAccess::Read | BrowserAccess::Opened => {
                return None;
            }
        };
        if is_from_elsewhere(request) {
            return Some(why);
        }
        self.may_be_rebound(request.headers()).then_some(UNKNOWN_NAME)
    }

    /// Whether a page that looks like this server's own may be from a stranger's domain. Browsers state the origin in every POST and
    /// WebSocket request, and nothing else reaches the API.
    fn may_be_rebound(&self, headers: &HeaderMap) -> bool {
        let Some(origin) = headers.get(ORIGIN).map(|origin| String::from_utf8_lossy(origin.as_bytes())) else {
            return false;
        };
        let Some(host) = origin.strip_prefix("http://").map(host_of) else { return false };
        let is_local = host == "localhost" || host.ends_with(".localhost");
        let is_named =
            self.own_hosts.iter().chain(&self.hosts).any(|name| name == "*" || name.eq_ignore_ascii_case(host));
        let is_allowed = self.allowed_origin(BrowserAccess::Allowed, headers).is_some();
        !(is_local || is_named || is_allowed || host.parse::<IpAddr>().is_ok())
    }

    /// The page that may read the response to a request with these headers, if `pages` may use its path.
    pub fn allowed_origin(&self, pages: BrowserAccess, headers: &HeaderMap) -> Option<HeaderValue> {
        if matches!(pages, BrowserAccess::Own | BrowserAccess::Opened) {
            return None;
        }
        if has_wildcard(&self.origins) {
            return Some(HeaderValue::from_static("*"));
        }
        let origin = headers.get(ORIGIN)?;
        self.origins.iter().any(|known| known.as_bytes() == origin.as_bytes()).then(|| origin.clone())
    }
}

pub fn allow(reader: Option<HeaderValue>, headers: &mut HeaderMap) {
    let Some(reader) = reader else { return };
    headers.insert(ACCESS_CONTROL_ALLOW_METHODS, HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE"));
    headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, reader);
    headers.insert(ACCESS_CONTROL_ALLOW_HEADERS, HeaderValue::from_static("accept, content-type, authorization"));
}

/// Whether a program other than a browser opens a WebSocket. Many libraries send `Origin` for that, with any value. A page can neither
/// change the headers of a WebSocket, nor send `Upgrade` in another request. The languages reveal a browser that hides its name.
fn is_programs_websocket(headers: &HeaderMap) -> bool {
    let has_browsers_name = headers.get(USER_AGENT).is_some_and(|agent| agent.as_bytes().starts_with(b"Mozilla/"));
    let is_browser =
        has_browsers_name || headers.contains_key(ACCEPT_LANGUAGE) || headers.contains_key("sec-fetch-site");
    !is_browser && headers.get(UPGRADE).is_some_and(|protocol| protocol.as_bytes().eq_ignore_ascii_case(b"websocket"))
}

/// Whether the request comes from a page of another server. Programs other than browsers send no such headers.
fn is_from_elsewhere<B>(request: &Request<B>) -> bool {
    let text = |name| request.headers().get(name).map(|value| String::from_utf8_lossy(value.as_bytes()));
    // On secure connections, browsers state this themselves. That is more reliable, because a reverse proxy may have changed the host.
    if let Some(site) = text(HeaderName::from_static("sec-fetch-site")) {
        return !matches!(&*site, "same-origin" | "none");
    }
    let Some(origin) = text(ORIGIN) else { return false };
    let host = text(HOST).or(request.uri().authority().map(|authority| authority.as_str().into()));
    origin.split_once("://").map(|(_, authority)| authority) != host.as_deref()
}

fn has_wildcard(list: &[String]) -> bool {
    list.iter().any(|one| one == "*")
}

fn host_of(authority: &str) -> &str {
    if let Some((host, _)) = authority.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        return host;
    }
    authority.split_once(':').map_or(authority, |(host, _)| host)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy(origins: &[&str], hosts: &[&str]) -> OriginPolicy {
        let texts = |list: &[&str]| list.iter().map(|one| (*one).to_owned()).collect();
        OriginPolicy { origins: texts(origins), hosts: texts(hosts), ..OriginPolicy::default() }
    }

    #[test]
    fn a_server_answers_to_its_names() {
        let refused = |hosts: &[&str], host: &str| {
            let request = Request::builder().header(HOST, host).body(()).expect("a request");
            policy(&[], hosts).rejection(&request).map(|response| response.status().as_u16())
        };
        for (hosts, host) in [
            (&[][..], "evil.example"),
            (&["*"], "evil.example"),
            (&["a.example", "::1"], "A.example:2379"),
            (&["a.example", "::1"], "[::1]:2379"),
            (&["127.0.0.1"], "127.0.0.1"),
        ] {
            assert_eq!(refused(hosts, host), None, "{host}");
        }
        assert_eq!(refused(&["a.example"], "evil.example:2379"), Some(421));
        assert_eq!(refused(&["a.example"], ""), Some(421));
    }

    #[test]
    fn other_pages_are_told_from_ones_own() {
        let elsewhere = |headers: &[(&str, &str)]| {
            let request =
                headers.iter().fold(Request::builder(), |request, (name, value)| request.header(*name, *value));
            is_from_elsewhere(&request.body(()).expect("a request"))
        };
        let host = ("host", "a.example:2379");
        assert!(!elsewhere(&[host]), "a program");
        assert!(!elsewhere(&[host, ("origin", "http://a.example:2379")]));
        assert!(elsewhere(&[host, ("origin", "http://a.example")]));
        assert!(elsewhere(&[host, ("origin", "null")]));
        assert!(!elsewhere(&[host, ("origin", "https://b.example"), ("sec-fetch-site", "same-origin")]));
        assert!(elsewhere(&[host, ("origin", "http://a.example:2379"), ("sec-fetch-site", "cross-site")]));
    }

    #[test]
    fn pages_read_what_they_may() {
        let reader = |origins: &[&str], origin: Option<&'static str>| {
            let headers = origin.map(|origin| (ORIGIN, HeaderValue::from_static(origin)));
            let reader = policy(origins, &[]).allowed_origin(BrowserAccess::Allowed, &headers.into_iter().collect());
            reader.map(|reader| reader.to_str().expect("text").to_owned())
        };
        assert_eq!(reader(&[], Some("http://b.example")), None);
        assert_eq!(reader(&["http://a.example", "*"], Some("http://b.example")).as_deref(), Some("*"));
        let known = Some("http://a.example:8080");
        assert_eq!(reader(&["http://a.example:8080"], known).as_deref(), known);
        assert_eq!(reader(&["http://a.example"], Some("http://b.example")), None);
        assert_eq!(reader(&["http://a.example"], None), None);
    }

    #[test]
    fn by_default_only_pages_under_the_servers_own_names_use_the_api() {
        let refusal = |policy: &OriginPolicy, origin: &str, host: &str| {
            let request = Request::builder().header(ORIGIN, origin).header(HOST, host).body(()).expect("a request");
            [BrowserAccess::Allowed, BrowserAccess::Own].map(|pages| policy.rejects_page(pages, &request))
        };
        let default = OriginPolicy { own_hosts: vec!["n1.example".to_owned()], ..OriginPolicy::default() };
        assert_eq!(refusal(&default, "http://b.example", "127.0.0.1:2379"), [Some(NOT_ALLOWED), Some(NOT_OWN)]);
        for host in ["localhost:2379", "127.0.0.1:2379", "[::1]:2379", "10.0.0.1", "n1.example:2379"] {
            assert_eq!(refusal(&default, &format!("http://{host}"), host), [None; 2], "{host}");
        }
        for host in ["b.example:2379", "localhost.b.example", "127.0.0.1.b.example"] {
            assert_eq!(refusal(&default, &format!("http://{host}"), host), [Some(UNKNOWN_NAME); 2], "{host}");
        }
        assert_eq!(refusal(&default, "https://b.example", "b.example"), [None; 2], "its certificate has the name");
        for named in [policy(&["http://b.example"], &[]), policy(&[], &["b.example"])] {
            assert_eq!(refusal(&named, "http://b.example", "b.example"), [None; 2]);
        }
    }

    #[test]
    fn programs_open_websockets_with_any_origin_and_pages_do_not() {
        let upgrade = ("upgrade", "WebSocket");
        for origin in ["http://etcd:2379", "http://etcd", "etcd:2379", "http://localhost/", "null"] {
            let is_served = |headers: &[(&str, &str)]| {
                let request = Request::builder().header(HOST, "etcd:2379").header(ORIGIN, origin);
                let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
                OriginPolicy::default()
                    .rejects_page(BrowserAccess::Allowed, &request.body(()).expect("a request"))
                    .is_none()
            };
            assert!(is_served(&[upgrade]) && is_served(&[upgrade, ("user-agent", "Go-http-client/1.1")]), "{origin}");
            for of_browser in
                [("user-agent", "Mozilla/5.0"), ("accept-language", "en"), ("sec-fetch-site", "cross-site")]
            {
                assert!(!is_served(&[upgrade, of_browser]), "{origin} {of_browser:?}");
            }
            assert!(!is_served(&[("user-agent", "set by a page's fetch")]), "{origin}");
        }
    }

    #[test]
    fn pages_send_what_they_may() {
        let mine = Request::builder().header("sec-fetch-site", "same-origin").body(()).expect("a request");
        let other = Request::builder().header(ORIGIN, "http://b.example").body(()).expect("a request");
        let (some, all) = (policy(&["http://a.example"], &[]), policy(&["*"], &[]));
        for (pages, of_some, of_all) in [
            (BrowserAccess::Own, Some(NOT_OWN), Some(NOT_OWN)),
            (BrowserAccess::Allowed, Some(NOT_ALLOWED), None),
            (BrowserAccess::Read, None, None),
            (BrowserAccess::Opened, None, None),
        ] {
            assert_eq!(some.rejects_page(pages, &other), of_some, "{pages:?}");
            assert_eq!(all.rejects_page(pages, &other), of_all, "{pages:?}");
            assert_eq!(some.rejects_page(pages, &mine), None, "{pages:?}");
        }
        assert_eq!(all.allowed_origin(BrowserAccess::Opened, other.headers()), None);
    }
}
