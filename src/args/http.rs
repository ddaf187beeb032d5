//! Flags for clients that speak HTTP without gRPC, with etcd's names. Unlike in etcd, other origins are not allowed by default.

use braid_proto::user_input::{entry, trim_input};
use braid_proxy::config::origin_policy::OriginPolicy;
use clap::builder::BoolishValueParser;
use clap::{ArgAction, Args};

use super::etcd::SettingRemark;
use super::types::Url;

const ORIGIN_ADVICE: &str = "specify http://HOST:PORT as the browser shows it, without a path, or *";

/// What is served over HTTP, and to which pages and hosts.
#[derive(Args, Clone, Debug)]
pub struct HttpArgs {
    /// Also serve etcd's API as JSON: POST /v3/kv/range and so on
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "true", action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    pub enable_grpc_gateway: bool,

    /// Origins (http://HOST:PORT) allowed to make cross-origin HTTP requests; *: all [default: none]
    #[arg(long, value_name = "ORIGINS", value_delimiter = ',', value_parser = origin)]
    pub cors: Vec<String>,

    /// Host names accepted in HTTP requests without TLS; *: any [default: any, but web pages need one of the server's own]
    #[arg(long, value_name = "HOSTS", value_delimiter = ',', value_parser = entry)]
    pub host_whitelist: Vec<String>,
}

impl HttpArgs {
    /// Warns of origins that no browser sends.
    pub fn remark(&self) -> Option<SettingRemark> {
        let never_matches = |origin: &&String| {
            let parts = origin.split_once("://");
            parts.is_some_and(|(scheme, host)| {
                !scheme.starts_with("http") || host.contains(['/', '?', '#', '@', ' ', '*'])
            })
        };
        let origins: Vec<&String> = self.cors.iter().filter(never_matches).collect();
        (!origins.is_empty())
            .then(|| SettingRemark::warning(format!("--cors: {origins:?} can never match; {ORIGIN_ADVICE}")))
    }

    /// The policy of a server that listens at, or advertises, `urls`.
    pub fn origin_policy(&self, urls: &[Url]) -> OriginPolicy {
        let named = |list: &[String]| list.iter().filter(|one| !one.is_empty()).cloned().collect();
        OriginPolicy {
            gateway: self.enable_grpc_gateway,
            origins: named(&self.cors),
            hosts: named(&self.host_whitelist),
            own_hosts: urls.iter().filter(|url| url.socket().is_none()).map(|url| url.host().to_owned()).collect(),
        }
    }
}

/// Parses a URL with one of etcd's schemes, normalised as browsers send origins: in lower case, without a trailing slash or a default port.
fn origin(text: &str) -> Result<String, String> {
    let given = trim_input(text).trim_end_matches('/').to_lowercase();
    let default_port = if given.starts_with("https://") { ":443" } else { ":80" };
    let given = given.strip_suffix(default_port).unwrap_or(&given).to_owned();
    let has_scheme = matches!(given.split_once("://"), Some(("http" | "https" | "unix" | "unixs", _)));
    if has_scheme || given.is_empty() || given == "*" {
        return Ok(given);
    }
    Err(format!("{text:?} is not an origin; {ORIGIN_ADVICE}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn origins_are_as_browsers_say_them() {
        for (given, read) in [
            ("*", "*"),
            ("http://A.example/", "http://a.example"),
            ("https://a:8443", "https://a:8443"),
            ("https://a:443/", "https://a"),
            ("http://a:80", "http://a"),
            ("https://a:80", "https://a:80"),
        ] {
            assert_eq!(origin(given).as_deref(), Ok(read));
        }
        for wrong in ["a.example", "http://", "ftp://a"] {
            assert!(origin(wrong).expect_err(wrong).contains("specify http://HOST:PORT"));
        }
    }
}
