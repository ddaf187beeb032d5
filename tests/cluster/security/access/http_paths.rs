//! What ports serve without gRPC, requested by programs and by web pages: each path as its row in `braid_proxy::paths` says.

use std::process::Command;

use braid_proxy::paths::{BrowserAccess, PathRule, PortKind, ROWS};

use super::FRIEND;
use crate::harness::clients::output;

const STRANGER: &str = "http://evil.example";

/// What a page learns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PageVisibility {
    /// The server has rejected the request.
    Refused,
    /// The request was carried out, but browsers keep the response from the page.
    Nothing,
    /// The response.
    All,
}

/// Requests every path that is not only for gRPC from `ports`, which are URLs.
pub fn ask(ports: [(PortKind, &str); 3]) {
    for row in ROWS.iter().filter(|row| row.pages != BrowserAccess::Rejected) {
        for (port, url) in ports {
            let status = request(url, row, None).0;
            let expect = if row.ports.contains(&port) { "served" } else { "404" };
            assert_eq!(status, expect, "a program requests {} from {port:?}", row.path);
        }
        if !row.ports.contains(&PortKind::Clients) {
            continue;
        }
        let (_, client) = ports[0];
        for (page, expect) in [(STRANGER, of_a_stranger(row.pages)), (FRIEND, of_a_friend(row.pages))] {
            let (status, reader) = request(client, row, Some(page));
            let found = match (status.as_str(), reader.as_str()) {
                ("403", "") => PageVisibility::Refused,
                ("served", "") => PageVisibility::Nothing,
                ("served", reader) if reader == page => PageVisibility::All,
                other => panic!("{page} requests {}: {other:?}", row.path),
            };
            assert_eq!(found, expect, "{page} requests {}", row.path);
        }
    }
}

fn of_a_stranger(pages: BrowserAccess) -> PageVisibility {
    match pages {
        BrowserAccess::Read | BrowserAccess::Opened => PageVisibility::Nothing,
        BrowserAccess::Rejected | BrowserAccess::Own | BrowserAccess::Allowed => PageVisibility::Refused,
    }
}

fn of_a_friend(pages: BrowserAccess) -> PageVisibility {
    match pages {
        BrowserAccess::Read | BrowserAccess::Allowed => PageVisibility::All,
        BrowserAccess::Opened => PageVisibility::Nothing,
        BrowserAccess::Rejected | BrowserAccess::Own => PageVisibility::Refused,
    }
}

/// The status of a request, and the page that may read the response. `page` sends it; `None` is a program.
fn request(url: &str, row: &PathRule, page: Option<&str>) -> (String, String) {
    let below = match row.path {
        "/v3/" | "/v3beta/" => "kv/range",
        "/console/api/" => "StoreList",
        "/livez/" => "serializable_read",
        "/readyz/" => "data_corruption",
        _ => "",
    };
    let mut curl = Command::new("curl");
    curl.args(["--silent", "--max-time", "10", "--output", "/dev/null"]);
    curl.args(["--write-out", "%{http_code} %header{access-control-allow-origin}"]);
    if matches!(row.pages, BrowserAccess::Own | BrowserAccess::Allowed) {
        curl.args(["--data", r#"{"key":"YQ=="}"#]);
    }
    if let Some(page) = page {
        curl.args(["--header", &format!("Origin: {page}"), "--header", "Sec-Fetch-Site: cross-site"]);
    }
    let said = output(curl.arg(format!("{url}{}{below}", row.path)), b"").stdout;
    let said = String::from_utf8(said).expect("plain text");
    let (status, reader) = said.split_once(' ').expect("two words");
    // `/console` leads on to `/console/`. Health may be bad: one of the calls before may have begun a restore.
    let status = if matches!(status, "200" | "308" | "503") { "served" } else { status };
    (status.to_owned(), reader.trim().to_owned())
}
