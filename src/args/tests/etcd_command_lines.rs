//! Command lines, variables and files with which people start etcd, accepted unchanged.

use super::*;

/// A server started by `line`, whose first word is the program.
fn started(line: &str, variables: &[(&str, &str)]) -> roles::ServerArgs {
    let variables = EnvVariables::of(variables.iter().map(|(name, value)| (name.into(), value.into())));
    match parse_with(line.split_whitespace().map(OsString::from), &variables).map(|cli| cli.command) {
        Ok(Command::Server(args)) => args,
        other => panic!("{line}: {other:?}"),
    }
}

fn urls(urls: &[types::Url]) -> Vec<String> {
    urls.iter().map(ToString::to_string).collect()
}

#[test]
fn a_static_pod_of_kubeadm() {
    let args = started(
        "etcd --advertise-client-urls=https://192.168.0.10:2379 --cert-file=/etc/kubernetes/pki/etcd/server.crt \
         --client-cert-auth=true --data-dir=/var/lib/etcd --experimental-initial-corrupt-check=true \
         --experimental-watch-progress-notify-interval=5s --feature-gates=InitialCorruptCheck=true \
         --initial-advertise-peer-urls=https://192.168.0.10:2380 --initial-cluster=node-1=https://192.168.0.10:2380 \
         --key-file=/etc/kubernetes/pki/etcd/server.key \
         --listen-client-urls=https://127.0.0.1:2379,https://192.168.0.10:2379 \
         --listen-metrics-urls=http://127.0.0.1:2381 --listen-peer-urls=https://192.168.0.10:2380 --name=node-1 \
         --peer-cert-file=/etc/kubernetes/pki/etcd/peer.crt --peer-client-cert-auth=true \
         --peer-key-file=/etc/kubernetes/pki/etcd/peer.key --peer-trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt \
         --snapshot-count=10000 --trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt --watch-progress-notify-interval=5s",
        &[],
    );
    assert_eq!(args.member.name, "node-1");
    assert_eq!(urls(&args.client.listen_client_urls), ["https://127.0.0.1:2379", "https://192.168.0.10:2379"]);
    assert!(args.client.tls.client_cert_auth && args.member.tls.peer_client_cert_auth);
    assert_eq!(args.client.watch_progress_notify_interval.0.as_secs(), 5);
    let remarks = texts(&args);
    assert!(args.replica_check.schedule().after_start && !remarks.contains("corrupt"), "{remarks}");
    assert!(remarks.contains("ignored: --snapshot-count"), "{remarks}");
}

#[test]
fn variables_of_the_bitnami_chart() {
    let variables = [
        ("ETCD_NAME", "etcd-0"),
        ("ETCD_DATA_DIR", "/bitnami/etcd/data"),
        ("ETCD_ADVERTISE_CLIENT_URLS", "http://etcd-0.etcd-headless.default.svc.cluster.local:2379"),
        ("ETCD_LISTEN_CLIENT_URLS", "http://0.0.0.0:2379"),
        ("ETCD_INITIAL_ADVERTISE_PEER_URLS", "http://etcd-0.etcd-headless.default.svc.cluster.local:2380"),
        ("ETCD_LISTEN_PEER_URLS", "http://0.0.0.0:2380"),
        ("ETCD_AUTO_COMPACTION_MODE", "periodic"),
        ("ETCD_AUTO_COMPACTION_RETENTION", "1"),
        ("ETCD_INITIAL_CLUSTER_TOKEN", "etcd-cluster-k8s"),
        ("ETCD_INITIAL_CLUSTER_STATE", "new"),
        ("ETCD_LOG_LEVEL", "info"),
        ("ETCD_AUTH_TOKEN", "simple"),
        ("ETCD_ON_K8S", "yes"),
        ("ETCD_START_FROM_SNAPSHOT", "no"),
        ("ETCD_TRUSTED_CA_FILE", ""),
    ];
    let args = started("etcd", &variables);
    assert_eq!(
        (args.member.name.as_str(), urls(&args.client.listen_client_urls)[0].as_str()),
        ("etcd-0", "http://0.0.0.0:2379")
    );
    assert_eq!(args.member.data_dir, Some(PathBuf::from("/bitnami/etcd/data")));
    assert_eq!(args.member.initial_cluster_token, "etcd-cluster-k8s");
    assert!(texts(&args).contains("unrecognized etcd environment variables: ETCD_ON_K8S, ETCD_START_FROM_SNAPSHOT"));
}

#[test]
fn a_unit_of_systemd_with_an_environment_file() {
    let variables = [("ETCD_DATA_DIR", "/var/lib/etcd/default.etcd"), ("ETCD_NAME", "host-1")];
    let args = started("/usr/bin/etcd --name=host-1 --data-dir=/var/lib/etcd/default.etcd", &variables);
    assert_eq!(args.member.name, "host-1");
    assert!(texts(&args).contains("override these variables: ETCD_DATA_DIR, ETCD_NAME"));
}

#[test]
fn compose_files_of_milvus_and_apisix() {
    let milvus = started(
        "etcd -advertise-client-urls=http://etcd:2379 -listen-client-urls http://0.0.0.0:2379 --data-dir /etcd",
        &[
            ("ETCD_AUTO_COMPACTION_MODE", "revision"),
            ("ETCD_AUTO_COMPACTION_RETENTION", "1000"),
            ("ETCD_QUOTA_BACKEND_BYTES", "4294967296"),
            ("ETCD_SNAPSHOT_COUNT", "50000"),
        ],
    );
    assert_eq!(urls(&milvus.client.advertise_client_urls), ["http://etcd:2379"]);
    assert_eq!(milvus.storage.quota(), Some(4 << 30));
    assert!(milvus.compaction.remark().is_none());

    let apisix = started(
        "etcd",
        &[
            ("ETCD_ENABLE_V2", "true"),
            ("ETCD_ADVERTISE_CLIENT_URLS", "http://0.0.0.0:2379"),
            ("ETCD_LISTEN_CLIENT_URLS", "http://0.0.0.0:2379"),
        ],
    );
    assert!(texts(&apisix).contains("--enable-v2: braid serves only etcd's v3 API"));
}

#[test]
fn the_guide_to_discovery() {
    let line = "etcd --name infra0 --initial-advertise-peer-urls http://10.0.1.10:2380 \
                --listen-peer-urls http://10.0.1.10:2380 --discovery-token 3e86b59982e49066c5d813af1c2e2579cbf573de \
                --discovery-endpoints http://10.0.9.1:2379,10.0.9.2:2379";
    let variables = [("ETCD_DISCOVERY_USER", "root:secret"), ("ETCD_DISCOVERY_CACERT", "/ca.pem")];
    let discovery = started(line, &variables).member.discovery;
    assert_eq!(discovery.discovery_token.as_deref(), Some("3e86b59982e49066c5d813af1c2e2579cbf573de"));
    assert_eq!(discovery.discovery_endpoints.len(), 2);
    assert_eq!(discovery.user("").login, Some(("root".to_owned(), "secret".to_owned())));
    assert!(discovery.security().wants_tls(), "it has an authority");
    let plain = started("etcd --discovery-srv example.com --discovery-srv-name blue", &[]).member.discovery;
    assert_eq!(
        (plain.discovery_srv.as_deref(), plain.discovery_srv_name.as_deref()),
        (Some("example.com"), Some("blue"))
    );
    assert!(!plain.security().wants_tls());
}

#[test]
fn the_sample_of_etcds_config_file() {
    let sample = "\
# A server
name: 'default'
data-dir:
wal-dir:
snapshot-count: 10000
heartbeat-interval: 100
quota-backend-bytes: 0
listen-peer-urls: http://localhost:2380
listen-client-urls: http://localhost:2379,http://127.0.0.1:12379
cors:
discovery:
discovery-fallback: 'proxy'
initial-cluster:
initial-cluster-state: 'new'
strict-reconfig-check: false
enable-pprof: true
proxy: 'off'
client-transport-security:
  cert-file:
  client-cert-auth: false
  trusted-ca-file: /ca.pem
peer-transport-security:
  client-cert-auth: true
  allowed-cn:
  allowed-hostname: a.example,b.example
log-level: debug
logger: zap
log-outputs: [stderr]
force-new-cluster: false
auto-compaction-mode: periodic
auto-compaction-retention: \"1\"
cipher-suites: [
  TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
  TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384
]
tls-min-version: 'TLS1.2'
";
    for name in ["etcd.conf.yml", "etcd.conf"] {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(name);
        std::fs::write(&path, sample).unwrap();
        let args = started(&format!("etcd --config-file {}", path.display()), &[]);
        assert_eq!((args.member.name.as_str(), args.client.listen_client_urls.len()), ("default", 2));
        assert_eq!(args.client.tls.trusted_ca_file, Some(PathBuf::from("/ca.pem")));
        assert!(args.member.tls.peer_client_cert_auth && !args.client.tls.client_cert_auth);
        assert_eq!(args.member.tls.peer_cert_allowed_hostname, ["a.example", "b.example"]);
        assert_eq!((args.process.log_level.as_str(), args.process.protocol.cipher_suites.len()), ("debug", 2));
    }
}
