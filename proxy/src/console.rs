//! The web console at `/console`. Its pages are the files in `proxy/console/`. They only send requests to this proxy: to etcd's API as JSON
//! below `/v3/`, and to the admin API below [`API`] (`crate::gateway`).

use axum::Router;
use axum::extract::Path;
use axum::http::header::{
    ACCEPT, CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
    X_FRAME_OPTIONS,
};
use axum::http::{HeaderName, Method, Request, StatusCode};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;

/// Prefix of the admin API's paths, which end with the name of a method.
pub const API: &str = "/console/api/";

/// Metadata that marks the console's own requests, which are excluded from the load statistics.
pub static MARKER: HeaderName = HeaderName::from_static("braid-console");

/// Only allows what this proxy serves, and does not allow other pages to embed the console.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'";
const HEADERS: [(HeaderName, &str); 5] = [
    (CACHE_CONTROL, "no-cache"),
    (CONTENT_SECURITY_POLICY, POLICY),
    (REFERRER_POLICY, "no-referrer"),
    (X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (X_FRAME_OPTIONS, "DENY"),
];

macro_rules! files {
    ($($name:literal)*) => {
        &[$(($name, include_str!(concat!("../console/", $name)))),*]
    };
}

const FILES: &[(&str, &str)] = files! {
    "actions.js" "address.js" "api.js" "backups.js" "calls.js" "chart.js" "decode.js" "dialog.js" "diff.js" "draft.js"
    "edit.js" "events.js" "heat.js" "icon.svg" "index.html" "insight.js" "keys.js" "lag.js" "leases.js" "live.js" "load.js"
    "login.js" "main.js" "map.js" "members.js" "overview.js" "page.js" "patch.js" "prefixes.js" "quotas.js" "regions.js"
    "rights.js" "scan.js" "session.js" "slow.js" "store.js" "stores.js" "style.css" "text.js" "value.js" "versions.js"
};

pub fn routes<S: Clone + Send + Sync + 'static>() -> Router<S> {
    Router::new()
        // Relative links in the pages require the slash.
        .route("/console", get(|| async { Redirect::permanent("/console/") }))
        .route("/console/", get(|| async { file("index.html") }))
        .route("/console/{name}", get(|Path(name): Path<String>| async move { file(&name) }))
}

/// Redirects a browser from `/` to the console. `None` for all other requests: programs get a 404 there, as from etcd.
pub fn redirect_from_root<B>(request: &Request<B>) -> Option<Response> {
    if request.method() != Method::GET || request.uri().path() != "/" {
        return None;
    }
    let wants_page = request.headers().get(ACCEPT)?.to_str().ok()?.contains("text/html");
    wants_page.then(|| Redirect::temporary("/console/").into_response())
}

fn file(name: &str) -> Response {
    let Some((_, text)) = FILES.iter().find(|(known, _)| *known == name) else {
        return (StatusCode::NOT_FOUND, "404 page not found\n").into_response();
    };
    let kind = match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/javascript; charset=utf-8",
    };
    (HEADERS, [(CONTENT_TYPE, kind)], *text).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_browsers_are_led_from_the_root_to_the_console() {
        let is_led = |method: &str, path: &str, accept: &str| {
            let request = Request::builder().method(method).uri(path).header(ACCEPT, accept);
            redirect_from_root(&request.body(()).expect("a request")).is_some()
        };
        assert!(is_led("GET", "/", "text/html,application/xhtml+xml,*/*;q=0.8"));
        assert!(!is_led("GET", "/", "*/*"));
        assert!(!is_led("POST", "/", "text/html"));
        assert!(!is_led("GET", "/other", "text/html"));
    }

    #[test]
    fn every_imported_module_is_served() {
        for (name, text) in FILES {
            for rest in text.split(" from \"./").skip(1) {
                let (module, _) = rest.split_once('"').expect("a closing quote");
                assert_eq!(file(module).status(), StatusCode::OK, "{name} imports {module}");
            }
        }
    }
}
