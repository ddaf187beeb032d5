//! Fuzz targets for the parsers that are braid's own. `make fuzz` runs them; `BRAID_FUZZ_TARGET` selects the one of a process.
//!
//! Private parsers are compiled here from their source files, under the module names that those expect. So the product exports nothing
//! for fuzzing, and neither the proxy nor RocksDB is built.

// `cargo test --workspace --lib` overrides `test = false`, but the tests in those files compile only in their own crates.
#![cfg(not(test))]

use std::path::PathBuf;
use std::sync::LazyLock;
use std::{env, fs};

mod http2_server;

mod targets {
    pub mod authority;
    pub mod backup;
    pub mod bolt;
    pub mod certificate;
    pub mod load_shed;
    pub mod yaml;
}

#[path = "../../../proxy/src/port"]
mod port {
    pub mod authority;
    #[allow(dead_code, reason = "the targets write no responses of their own")]
    pub mod http2;
    #[allow(dead_code, reason = "the target has no socket to pace")]
    pub mod load_shed {
        pub mod filter;
        mod hpack_table;
    }
}

#[allow(dead_code, reason = "the target only encodes pages")]
#[path = "../../../proxy/bolt/src/page.rs"]
mod page;

#[allow(dead_code, reason = "the target makes no handshake")]
#[path = "../../../proto/tls/src"]
mod tls {
    pub mod certificate;
    pub mod lenient_verifier;
}
use tls::certificate;

/// The YAML reader, with doubles of what it needs from the command line's modules.
#[path = "../../../src/args"]
mod args {
    pub mod etcd {
        pub fn is_time(flag: &str) -> bool {
            flag.ends_with("timeout")
        }
    }

    pub mod file {
        pub mod text;
        pub mod yaml;

        #[derive(Debug, PartialEq)]
        pub struct Fault {
            pub line: usize,
            pub what: String,
        }

        #[derive(Debug, PartialEq)]
        pub struct Setting {
            pub key: String,
            pub flag: String,
            pub texts: Option<Vec<String>>,
        }
    }
}

struct FuzzTarget {
    /// Valid inputs to start from.
    seeds: fn() -> Vec<Vec<u8>>,
    /// Panics if a property does not hold. Returns `None` if the parser has rejected the input.
    check: fn(&[u8]) -> Option<()>,
}

static TARGET: LazyLock<FuzzTarget> =
    LazyLock::new(|| match env::var("BRAID_FUZZ_TARGET").unwrap_or_default().as_str() {
        "authority" => targets::authority::TARGET,
        "backup" => targets::backup::TARGET,
        "bolt" => targets::bolt::TARGET,
        "certificate" => targets::certificate::TARGET,
        "load_shed" => targets::load_shed::TARGET,
        "yaml" => targets::yaml::TARGET,
        other => panic!("BRAID_FUZZ_TARGET is {other:?}, which names no file in tests/fuzz/src/targets"),
    });

/// Writes the seeds into the directory `BRAID_FUZZ_CORPUS`, if that is set.
///
/// # Panics
/// The parser rejects a seed, so the target may no longer get past a checksum.
pub fn write_seeds() {
    let Some(corpus) = env::var_os("BRAID_FUZZ_CORPUS").map(PathBuf::from) else { return };
    for (number, seed) in (TARGET.seeds)().into_iter().enumerate() {
        assert!((TARGET.check)(&seed).is_some(), "seed {number} is refused");
        fs::write(corpus.join(format!("seed-{number}")), seed).expect("a writable corpus");
    }
}

/// Runs the target once.
///
/// # Panics
/// A property does not hold.
pub fn check(input: &[u8]) {
    (TARGET.check)(input);
}
