//! Flags for clients that speak HTTP without gRPC, with etcd's names and meanings.

use braid_proto::typed::{bare, entry};
use braid_proxy::config::origin_policy::OriginPolicy;
use clap::builder::BoolishValueParser;
use clap::{ArgAction, Args};

/// What is served over HTTP, and to which pages and hosts.
#[derive(Args, Clone, Debug)]
pub struct HttpArgs {
    /// Also serve etcd's API as JSON: POST /v3/kv/range and so on
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "true", action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    pub enable_grpc_gateway: bool,

    /// Origins (http://HOST:PORT) of web pages that may read responses over HTTP; *: all
    #[arg(long, value_name = "ORIGINS", value_delimiter = ',', default_value = "*", value_parser = origin)]
    pub cors: Vec<String>,

    /// Hosts that HTTP requests without TLS may be addressed to; *: any
    #[arg(long, value_name = "HOSTS", value_delimiter = ',', default_value = "*", value_parser = entry)]
    pub host_whitelist: Vec<String>,
}

impl HttpArgs {
    /// These settings as the proxy's type.
    pub fn origin_policy(&self) -> OriginPolicy {
        // An empty list allows everything, as in etcd.
        let named = |list: &[String]| list.iter().filter(|one| !one.is_empty()).cloned().collect();
        OriginPolicy {
            gateway: self.enable_grpc_gateway,
            origins: named(&self.cors),
            hosts: named(&self.host_whitelist),
        }
    }
}

/// Parses an origin as browsers send it: without a path, in lower case.
fn origin(text: &str) -> Result<String, String> {
    let given = bare(text).trim_end_matches('/').to_lowercase();
    let host = given.strip_prefix("http://").or(given.strip_prefix("https://"));
    match host {
        _ if given.is_empty() || given == "*" => Ok(given),
        Some(host) if !host.is_empty() && !host.contains(['/', '?', '#', '@', ' ', '*']) => Ok(given),
        _ => Err(format!(
            "{text:?} is not an origin; give http://HOST:PORT as the browser shows it, without a path, or *"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn origins_are_as_browsers_say_them() {
        for (given, read) in
            [("*", "*"), ("http://A.example/", "http://a.example"), ("https://a:8443", "https://a:8443")]
        {
            assert_eq!(origin(given).as_deref(), Ok(read));
        }
        for wrong in ["a.example", "http://", "http://a/b", "ftp://a", "http://*.example"] {
            assert!(origin(wrong).expect_err(wrong).contains("give http://HOST:PORT"));
        }
    }
}
