//! Flags, variables and files combined.

use std::path::PathBuf;

use braid_admin::args::types::OutputFormat;

use super::types::{ClusterState, LogFormat};
use super::usage::ParseExit;
use super::*;

fn line(text: &str) -> Vec<OsString> {
    std::iter::once("braid").chain(text.split_whitespace()).map(OsString::from).collect()
}

fn read(text: &str) -> Result<Command, ParseExit> {
    parse_with(line(text), &EnvVariables::of(std::iter::empty())).map(|cli| cli.command)
}

fn must_reject(text: &str) -> String {
    match read(text) {
        Err(ParseExit::Usage(line)) => {
            assert_eq!(line.lines().count(), 1, "one line, but got: {line}");
            line
        }
        other => panic!("{text}: {other:?}"),
    }
}

fn server(text: &str) -> roles::ServerArgs {
    match read(text) {
        Ok(Command::Server(args)) => args,
        other => panic!("{text}: {other:?}"),
    }
}

/// What `server` does with the given variables of etcd: its arguments, or why it does not start.
fn with_variables(text: &str, variables: &[(&str, &str)]) -> Result<roles::ServerArgs, String> {
    let variables = EnvVariables::of(variables.iter().map(|(name, value)| (name.into(), value.into())));
    match parse_with(line(text), &variables).map(|cli| cli.command) {
        Ok(Command::Server(args)) => Ok(args),
        Err(ParseExit::Usage(why)) => Err(why),
        other => panic!("{text}: {other:?}"),
    }
}

/// The messages for the log, one per line.
fn texts(args: &roles::ServerArgs) -> String {
    args.process.remarks.iter().map(|remark| format!("{}\n", remark.text)).collect()
}

fn file(content: &str) -> (tempfile::TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("braid.toml");
    std::fs::write(&path, content).unwrap();
    (dir, path)
}

#[test]
fn a_label_that_looks_like_several_is_named_and_stops_nothing() {
    let warned = texts(&server("server --labels=zone=a;rack=7"));
    assert!(warned.contains("--labels: zone=a;rack=7 is one label"), "{warned}");
    assert!(!texts(&server("server --labels=zone=a,rack=7")).contains("one label"));
}

#[test]
fn the_command_line_is_consistent() {
    layers::with_environment(command()).debug_assert();
}

#[test]
fn a_server_starts_with_etcds_defaults() {
    let args = server("server");
    assert_eq!(args.member.name, "default");
    assert_eq!(args.client.listen_client_urls, ["http://localhost:2379".parse().unwrap()]);
    assert_eq!(args.member.listen_peer_urls, ["http://localhost:2380".parse().unwrap()]);
    assert_eq!(args.client.max_request_bytes, 1_572_864);
    assert_eq!(args.client.max_txn_ops, 128);
    assert_eq!(args.member.initial_cluster_state, ClusterState::New);
}

#[test]
fn dev_has_its_own_defaults() {
    let Ok(Command::Dev(args)) = read("dev") else { panic!("dev is a command") };
    assert_eq!(args.client.listen_client_urls, ["http://127.0.0.1:2379".parse().unwrap()]);
    assert_eq!(args.process.log_level, "warn");
}

#[test]
fn a_flag_wins_over_the_file_and_the_file_over_the_default() {
    let (_dir, path) = file(
        "name = \"from-file\"\nmax-txn-ops = 7\nlog-format = \"json\"\n\
         listen-client-urls = [\"http://127.0.0.1:1\", \"http://127.0.0.1:2\"]\nlabels = \"zone=a,rack=b\"\n",
    );
    let args = server(&format!("server --name from-flag --config-file {}", path.display()));
    assert_eq!(args.member.name, "from-flag");
    assert_eq!(args.client.max_txn_ops, 7);
    assert_eq!(args.process.log_format, LogFormat::Json);
    assert_eq!(args.client.listen_client_urls.len(), 2);
    assert_eq!(args.labels.labels.len(), 2);
    assert_eq!(args.client.max_request_bytes, 1_572_864);
}

#[test]
fn an_empty_text_in_a_file_says_nothing() {
    let (_dir, path) = file("name = \"\"\nlabels = \"\"\ninitial-cluster = \"\"\nadvertise-client-urls = []\n");
    let args = server(&format!("server --config-file {}", path.display()));
    assert_eq!((args.member.name.as_str(), args.member.initial_cluster), ("default", None));
    assert!(args.labels.labels.is_empty() && args.client.advertise_client_urls.is_empty());
}

#[test]
fn sizes_have_units() {
    let args = server("server --quota-backend-bytes 2GiB --max-request-bytes 3MiB --memtable-bytes 1048576").storage;
    assert_eq!((args.quota(), args.memtable_bytes, args.block_cache_bytes), (Some(2 << 30), Some(1 << 20), None));
    assert_eq!(server("server --quota-backend-bytes -1").storage.quota(), None);
}

#[test]
fn the_interval_of_watch_notices_has_both_of_etcds_names() {
    let interval = |text: &str| server(text).client.watch_progress_notify_interval.0.as_millis();
    assert_eq!(interval("server"), 600_000);
    assert_eq!(interval("server --watch-progress-notify-interval 5s"), 5_000);
    assert_eq!(interval("server --experimental-watch-progress-notify-interval=250ms"), 250);
    let (_dir, path) = file("experimental-watch-progress-notify-interval = \"7s\"\n");
    assert_eq!(interval(&format!("server --config-file {}", path.display())), 7_000);
    assert_eq!(interval("server --watch-progress-notify-interval 1ms"), 100);
}

#[test]
fn the_key_to_a_certificate_is_no_key_of_etcds() {
    let Ok(Command::Admin(args)) = read("admin --cert a --key b region split --key m") else { panic!("it is right") };
    assert_eq!(args.way.security.cert_key, Some(PathBuf::from("b")));
    assert!(args.way.security.wants_tls());
    let Ok(Command::Top(args)) = read("top --cert a --key b --once") else { panic!("it is right") };
    assert!(args.once && args.way.security.wants_tls());
}

#[test]
fn switches_are_written_as_in_etcd() {
    let is_on = |text: &str| server(text).client.tls.client_cert_auth;
    for (text, on) in [("", false), (" --client-cert-auth", true), (" --client-cert-auth=false", false)] {
        assert_eq!(is_on(&format!("server{text}")), on, "{text}");
    }
    let (_dir, path) = file("client-cert-auth = true\npeer-cert-allowed-cn = [\"a\", \"b\"]\n");
    let args = server(&format!("server --config-file {}", path.display()));
    assert!(args.client.tls.client_cert_auth);
    assert_eq!(args.member.tls.peer_cert_allowed_cn, ["a", "b"]);
}

#[test]
fn blanks_and_quotes_around_the_entries_of_a_list_do_not_count() {
    let text = "peer-cert-allowed-cn = \"n1, n2\"\nclient-cert-allowed-hostname = \"'a', 'b'\"\nhost-whitelist = \"a , b\\r\"\n\
                initial-split-keys = \"a, b\\\\x20\"\nlabels = \"'zone = a, rack=7'\"\nlisten-peer-urls = \"'http://a:1'\"\n";
    let (_dir, path) = file(text);
    let args = server(&format!("server --config-file {}", path.display()));
    assert_eq!(args.member.tls.peer_cert_allowed_cn, ["n1", "n2"]);
    assert_eq!(args.client.tls.client_cert_allowed_hostname, ["a", "b"]);
    assert_eq!(args.client.http.host_whitelist, ["a", "b"]);
    let keys: Vec<_> = args.member.bootstrap.initial_split_keys.iter().map(|key| &key.0[..]).collect();
    assert_eq!(keys, [&b"a"[..], b"b "]);
    let labels: Vec<_> = args.labels.labels.iter().map(|label| (label.name.as_str(), label.value.as_str())).collect();
    assert_eq!(labels, [("zone", "a"), ("rack", "7")]);
    assert_eq!(args.member.listen_peer_urls, ["http://a:1".parse().unwrap()]);
}

#[test]
fn a_comma_after_the_last_entry_of_a_list_does_not_count() {
    let (_dir, path) = file("labels = \"zone=a,\"\nlisten-peer-urls = [\"http://a:2380\", \"\"]\n");
    let line = format!(
        "server --listen-client-urls http://a:1,http://a:2, --log-outputs=/x, --config-file {}",
        path.display()
    );
    let args = with_variables(&line, &[("ETCD_ADVERTISE_CLIENT_URLS", "http://b:1,")]).unwrap();
    assert_eq!((args.client.listen_client_urls.len(), args.client.advertise_client_urls.len()), (2, 1));
    assert_eq!((args.labels.labels.len(), args.member.listen_peer_urls.len()), (1, 1));
    assert_eq!(args.process.log_outputs, [types::LogOutput::File("/x".into())]);
    let Ok(Command::Admin(args)) = read("admin --endpoints a:1, status") else { panic!("it is right") };
    assert_eq!(args.way.endpoints.len(), 1);
    assert!(must_reject("server --listen-client-urls=,").starts_with("--listen-client-urls: "));
}

#[test]
fn every_flag_of_every_role_has_its_variable() {
    let command = layers::with_environment(command());
    for role in ["dev", "server", "placement", "store", "proxy", "admin", "top"] {
        for arg in command.find_subcommand(role).unwrap().get_arguments() {
            let Some(flag) = arg.get_long().filter(|flag| *flag != "help") else { continue };
            let variable = format!("BRAID_{}", flag.to_uppercase().replace('-', "_"));
            if etcd::is_without_setting(arg) {
                assert_eq!(arg.get_env(), None, "{role} --{flag}");
                continue;
            }
            assert_eq!(arg.get_env().and_then(|name| name.to_str()), Some(variable.as_str()), "{role} --{flag}");
        }
    }
}

#[test]
fn etcds_variables_count_after_flags_and_before_files() {
    let (_dir, path) = file("name = \"from-file\"\nmax-txn-ops = 7\nmax-request-bytes = 9\n");
    let variables = [("ETCD_NAME", "from-variable"), ("ETCD_MAX_TXN_OPS", "8"), ("ETCD_DATA_DIR", "")];
    let line = format!("server --max-txn-ops 5 --config-file {}", path.display());
    let args = with_variables(&line, &variables).unwrap();
    assert_eq!(args.member.name, "from-variable");
    assert_eq!((args.client.max_txn_ops, args.client.max_request_bytes), (5, 9));
    assert_eq!(args.member.data_dir, None, "an empty variable counts as not set");
    let remarks = texts(&args);
    assert!(remarks.contains("using environment variables: ETCD_NAME\n"), "{remarks}");
    assert!(remarks.contains("override these variables: ETCD_MAX_TXN_OPS\n"), "{remarks}");
}

#[test]
fn variables_that_are_no_settings_are_named_without_their_values() {
    let variables = [("ETCD_PORT", "tcp://10.0.0.1:2379"), ("ETCD_ROOT_PASSWORD", "secret"), ("ETCD_REPLICAS", "9")];
    let args = with_variables("server", &variables).unwrap();
    assert_eq!(args.member.bootstrap.replicas, None, "etcd has no such flag");
    let remarks = texts(&args);
    assert!(
        remarks.contains("unrecognized etcd environment variables: ETCD_PORT, ETCD_REPLICAS, ETCD_ROOT_PASSWORD"),
        "{remarks}"
    );
    assert!(!remarks.contains("secret"), "{remarks}");
}

#[test]
fn a_variable_that_is_nearly_a_setting_is_named() {
    let variables =
        [("BRAID_DATADIR", "/data"), ("BRAID_DATA_DIR", "/data"), ("BRAID_PASSWORD", "x"), ("BRAID_OFF", "")];
    let remarks = texts(&with_variables("server", &variables).unwrap());
    assert!(remarks.contains("unrecognized braid environment variables: BRAID_DATADIR\n"), "{remarks}");
    assert_eq!(texts(&with_variables("server", &variables[1..]).unwrap()), "");
}

#[test]
fn a_wrong_variable_is_named_as_one() {
    let why = with_variables("server", &[("ETCD_MAX_TXN_OPS", "many")]).unwrap_err();
    assert!(why.starts_with("ETCD_ variables: --max-txn-ops: "), "{why}");
    let why = with_variables("server", &[("ETCD_UNSAFE_NO_FSYNC", "true")]).unwrap_err();
    assert!(why.starts_with("--unsafe-no-fsync: braid always syncs writes before acknowledging them"), "{why}");
    assert!(with_variables("server", &[("ETCD_FORCE_NEW_CLUSTER", "true")]).unwrap().member.force_new_cluster);
}

#[test]
fn a_file_of_etcds_rules_over_its_variables_and_passes_over_what_is_no_setting() {
    let (dir, _) = file("");
    let path = dir.path().join("etcd.conf");
    std::fs::write(&path, "name: from-file\nmax-txn-ops: 7\nsnapshot-count: 5\ndata_dir: x\n").unwrap();
    let line = "server --max-txn-ops 5";
    let variables = [("ETCD_CONFIG_FILE", path.to_str().unwrap()), ("ETCD_NAME", "from-variable")];
    let args = with_variables(line, &variables).unwrap();
    assert_eq!((args.member.name.as_str(), args.client.max_txn_ops), ("from-file", 5));
    let remarks = texts(&args);
    for expect in [
        "no setting \"data_dir\"; did you mean \"data-dir\"?",
        "ignoring a key in ",
        "because the config file is in etcd's format: ETCD_NAME",
        "using environment variables: ETCD_CONFIG_FILE",
        "unlike in etcd: max-txn-ops",
        "ignored: --snapshot-count",
    ] {
        assert!(remarks.contains(expect), "{expect}: {remarks}");
    }
}

#[test]
fn a_program_called_etcd_is_a_server() {
    let called = |text: &str| {
        let line = text.split_whitespace().map(OsString::from);
        parse_with(line, &EnvVariables::default()).map(|cli| cli.command)
    };
    let Ok(Command::Server(args)) = called("/usr/local/bin/etcd -name x --data-dir /d") else { panic!("a server") };
    assert_eq!((args.member.name.as_str(), args.member.data_dir), ("x", Some(PathBuf::from("/d"))));
    assert!(matches!(called("etcd"), Ok(Command::Server(_))));
    assert!(matches!(called("etcd admin status"), Ok(Command::Admin(_))));
    assert!(matches!(called("braid"), Err(ParseExit::Help(_))));
    let Err(ParseExit::Text(version)) = called("etcd --version") else { panic!("its version") };
    assert!(version.starts_with("etcd Version: 3."), "{version}");
}

#[test]
fn old_cipher_suites_are_left_out_unless_there_are_no_others() {
    let (old, new) = ("TLS_RSA_WITH_AES_128_GCM_SHA256", "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256");
    let both = server(&format!("server --cipher-suites {old},{new}"));
    assert_eq!(both.process.protocol.cipher_suites, [new]);
    assert!(texts(&both).contains(&format!("ignoring unsupported legacy suites: {old}")));
    assert_eq!(server(&format!("server --cipher-suites {old}")).process.protocol.cipher_suites, [old]);
}

#[test]
fn a_flag_that_is_given_twice_is_what_it_was_last() {
    assert_eq!(server("server --name a --name b").member.name, "b");
    let args = server(
        "server --listen-client-urls http://a:1 --labels zone=a --listen-client-urls https://a:1 --labels rack=7",
    );
    assert_eq!(args.client.listen_client_urls, ["https://a:1".parse().unwrap()]);
    assert!(args.process.remarks.iter().any(|remark| remark.warns && remark.text.ends_with("ignoring http://a:1")));
    assert_eq!(args.labels.labels.len(), 2, "braid's own lists add up");
}

#[test]
fn an_unknown_key_names_the_nearest_setting() {
    let (_dir, path) = file("data_dir = \"x\"\n");
    let error = must_reject(&format!("server --config-file {}", path.display()));
    assert!(error.contains("no setting \"data_dir\"; did you mean \"data-dir\"?"), "{error}");

    let (_dir, path) = file("wal-dir = \"x\"\n");
    let remarks = texts(&server(&format!("server --config-file {}", path.display())));
    assert!(remarks.contains("put --data-dir on the fast disk"), "{remarks}");

    let (_dir, path) = file("config-file = \"x\"\n");
    let error = must_reject(&format!("server --config-file {}", path.display()));
    assert!(error.contains("cannot include another config file"), "{error}");
}

#[test]
fn a_wrong_file_is_named_with_its_fault() {
    let error = must_reject("server --config-file /nonexistent/braid.toml");
    assert!(error.contains("cannot read the config file /nonexistent/braid.toml"), "{error}");

    let (_dir, path) = file("name = \"a\"\nmax-txn-ops = = 3\n");
    let error = must_reject(&format!("server --config-file {}", path.display()));
    assert!(error.contains("line 2 is not TOML"), "{error}");

    let (_dir, path) = file("max-txn-ops = 3\nname=n1\n");
    let error = must_reject(&format!("server --config-file {}", path.display()));
    assert!(error.contains("line 2 is not TOML: a string needs quotes: name = \"n1\""), "{error}");

    let (_dir, path) = file("max-txn-ops = \"many\"\n");
    let error = must_reject(&format!("server --config-file {}", path.display()));
    assert!(error.contains("braid.toml: --max-txn-ops"), "{error}");

    let (_dir, path) = file("[labels]\nzone = \"a\"\n");
    let error = must_reject(&format!("server --config-file {}", path.display()));
    assert!(error.contains("labels must be a string"), "{error}");
}

#[test]
fn programs_ask_for_json_as_elsewhere() {
    for flag in ["--output json", "-o json", "-w json", "-ojson", "--write-out=json"] {
        for text in [format!("admin {flag} status"), format!("admin status {flag}")] {
            let Ok(Command::Admin(args)) = read(&text) else { panic!("{text}") };
            assert_eq!(args.output, OutputFormat::Json, "{text}");
        }
    }
}

#[test]
fn flags_for_a_prefix_never_start_a_full_restore() {
    for flag in ["--to-file f", "--except p", "--as p"] {
        for other in ["", " --keep-leases", " --follow", " --offline", " --mark-compacted", " --branch"] {
            assert!(read(&format!("restore d {flag}{other}")).is_err(), "{flag}{other}");
        }
    }
}

#[test]
fn wrong_flags_say_what_to_do() {
    let cases = [
        (
            "server --listen-client-url http://a:1",
            "unknown flag --listen-client-url; did you mean --listen-client-urls?",
        ),
        ("server --unsafe-no-fsync", "--unsafe-no-fsync: braid always syncs writes before acknowledging them"),
        ("restore d --follow --prefix p", "--follow cannot be used with --prefix"),
        ("restore d --prefix p --to-file f --dry-run", "'--to-file <FILE>' cannot be used with '--dry-run'"),
        ("server -data-dri x", "unknown flag --data-dri; did you mean --data-dir?"),
        ("admin -output json status", "unknown flag -output; flags have two dashes: --output"),
        ("admin -output=json status", "unknown flag -output; flags have two dashes: --output"),
        ("admin -o yaml status", "--output is \"yaml\", but must be one of table, json"),
        ("server --quota-backend-bytes 2X", "--quota-backend-bytes: \"2X\" is not a size; specify a number of bytes"),
        ("server --listen-peer-urls http://::1:2380", "an IPv6 address needs brackets"),
        ("server --tls-min-version=TLS1.0", "--tls-min-version: unsupported TLS version \"TLS1.0\""),
        ("server --client-cert-auth=maybe", "--client-cert-auth: \"maybe\": "),
        ("server --max-txn-ops many", "--max-txn-ops: \"many\" must be a non-negative integer"),
        ("server --listen-client-urls http://a:1;http://b:2", "is more than one address: separate them with commas"),
        (
            "server --listen-client-urls 127.0.0.1:2379",
            "--listen-client-urls: \"127.0.0.1:2379\" must start with http:// or https://",
        ),
        (
            "server --initial-cluster-state fresh",
            "--initial-cluster-state is \"fresh\", but must be one of new, existing",
        ),
        ("dev --stores 0", "--stores: 0 is not in 1..=64"),
        ("dev extra", "unexpected argument \"extra\""),
        ("server --name", "--name needs a value"),
        ("servr", "unknown command \"servr\"; did you mean \"server\"?"),
        ("admin region transfer-leader 7", "missing --to <ID>"),
        ("admin region split --key \\q", "--key: "),
        ("admin region transfer-leader s1 --to 2", "\"s1\" is not an id"),
        ("admin status --cert a --key b", "--key: the key for --cert goes before the command"),
        ("admin region split", "missing <KEY|--key <KEY>|--keys-from <FILE>|--region <ID>>"),
        ("admin region split --region 7", "missing --by <BY>"),
        ("admin region split a --region 7 --by size", "cannot be used with"),
        ("admin region split --region 7 --by age", "--by is \"age\", but must be one of size, load"),
        ("admin region merge 7", "missing --into <ID>"),
        ("admin region move-peer 7 --from s1", "missing --to <ID>"),
        ("admin region move-peer 7 --from s1 --to s2 --timeout 5", "missing --wait"),
        ("admin region show s3", "\"s3\" is not an id"),
        ("admin region list --limit 0", "--limit: 0 is not in 1.."),
        ("admin region scatter", "missing <ID|--all|--start <KEY>|--end <KEY>>"),
        ("admin region scatter 7 --all", "cannot be used with"),
        ("admin store label s1", "missing <NAME=VALUE>"),
        ("admin store label s1 zone", "\"zone\" must be NAME=VALUE, for example zone=a, or NAME= to remove a label"),
        ("admin store weight s1 heavy", "invalid float"),
        ("admin store drain s1 --stop --wait", "cannot be used with"),
        ("admin store lable s1", "unknown command \"lable\"; did you mean \"label\"?"),
        ("admin scheduler pause", "missing <NAME>"),
        ("admin scheduler set replicas", "\"replicas\" must be NAME=VALUE, for example replicas=5"),
        ("admin operator cancel", "missing <REGION|--all>"),
        ("admin operator cancel 7 --all", "cannot be used with"),
        ("admin rebalance --status --timeout 5", "cannot be used with"),
        ("admin rebalance --add 3", "--dry-run"),
        ("admin rebalance --dry-run --status", "cannot be used with"),
        ("admin rebalance --timeout 0", "--timeout: specify a number of seconds above 0"),
    ];
    for (text, expect) in cases {
        let error = must_reject(text);
        assert!(error.contains(expect), "{text}: {error}");
    }
}

#[test]
fn help_is_no_fault() {
    assert!(matches!(read("--help"), Err(ParseExit::Text(_))));
    assert!(matches!(read("server --help"), Err(ParseExit::Text(_))));
    assert!(matches!(read("--version"), Err(ParseExit::Text(_))));
    assert!(matches!(read(""), Err(ParseExit::Help(_))));
    assert!(matches!(read("admin region"), Err(ParseExit::Help(_))));
}

mod etcd_command_lines;
mod manual;
mod reference;
mod released;

#[test]
fn values_that_etcd_starts_with_are_used_or_replaced_with_one_warning() {
    for (flags, warning) in [
        ("--max-txn-ops 18446744073709551615 --max-request-bytes 52428800", ""),
        ("--quota-backend-bytes 4.294967296e+09 --grpc-keepalive-interval -1s", ""),
        ("--auto-compaction-mode revision --auto-compaction-retention 10000000000", ""),
        ("--auto-compaction-mode revision --auto-compaction-retention 5m", "compaction is off"),
        ("--max-request-bytes 18446744073709551615", "using 52428800"),
        ("--auth-token-ttl 315360000", "using 604800"),
        ("--auth-token-ttl 0", "using 300"),
        ("--auth-token simple,ttl=1m", "option \"ttl\""),
        ("--auto-compaction-retention -1h", "compaction is off"),
        ("--auto-compaction-mode revision --auto-compaction-retention -1h", "is negative"),
        ("--cors http://a:1,*", ""),
        ("--cors http://*.a:1,http://a:1,unix://a:1", r#"["http://*.a:1", "unix://a:1"] can never match"#),
        ("--bcrypt-cost 99", "using 10"),
        ("--auto-tls --self-signed-cert-validity 1000", "using 100"),
    ] {
        let logged = texts(&with_variables(&format!("server {flags}"), &[]).expect(flags));
        assert!(logged.contains(warning) && logged.lines().count() == warning.lines().count(), "{flags}: {logged}");
    }
    let client = server("server --max-txn-ops 999999 --max-request-bytes 104857600").client;
    assert_eq!((client.max_txn_ops, client.max_request_bytes), (999_999, 50 << 20));
    assert_eq!(server("server --cors http://*.a:1").client.http.origin_policy(&[]).origins, ["http://*.a:1"]);
    assert!(server("server").client.http.origin_policy(&[]).origins.is_empty());
}

#[test]
fn server_roles_warn_of_ignored_flags() {
    let (_dir, path) = file("auto-compaction-mode = \"revision\"\n");
    let from_file = format!("server --config-file {}", path.display());
    for (line, expected) in [
        ("store --audit-log a", "--audit-log has no effect on braid store"),
        ("store --store-streams 2", "--store-streams has no effect on braid store"),
        ("placement --audit-log a --audit-writes", "--audit-writes has no effect on braid placement"),
        ("dev --cipher-suites a --listen-client-http-urls https://a:1", ""),
        ("server --client-cert-auth=false", ""),
        ("proxy --placement-endpoints https://a:1 --peer-trusted-ca-file c --tls-min-version TLS1.3", ""),
        ("server --discovery-password p", "--discovery-password has no effect without --discovery-endpoints"),
        (from_file.as_str(), "--auto-compaction-mode has no effect without --auto-compaction-retention"),
    ] {
        let command = read(line).expect(line);
        let remarks: Vec<&str> = command.process().unwrap().remarks.iter().map(|remark| remark.text.as_str()).collect();
        assert_eq!(remarks.join("\n"), expected, "{line}");
    }
}

#[test]
fn restore_warns_of_data_loss_in_its_first_line() {
    let Err(ParseExit::Text(help)) = read("restore -h") else { panic!("its help") };
    let summary: Vec<&str> = help.split("\n\n").next().unwrap().split_whitespace().collect();
    assert!(summary.join(" ").contains("can lose data"), "{help}");
}
