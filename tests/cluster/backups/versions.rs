//! Commands and servers work together only if they are at most one release apart.

use std::path::Path;
use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::http::header::USER_AGENT;
use braid_control::command_version::COMMAND_AGENT;
use braid_loadtest::process::ChildProcess;
use braid_proto::cluster_version::Release;
use parking_lot::Mutex;
use tokio::runtime::Runtime;
use tonic::Status;
use tonic::body::Body;
use tonic::client::GrpcService as _;
use tonic::service::Routes;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Endpoint, Server};

use crate::api::etcdctl::Etcdctl;
use crate::backups::point_in_time::{command, command_outcome, says};
use crate::harness::{TestCluster, must_run, spec, texts, wait_for};

/// What a [`Relay`] makes of the command and the server.
#[derive(Clone, Copy, PartialEq)]
enum Disguise {
    Nothing,
    /// A command that names its version has version 0.1.
    OldCommand,
    /// The server is too old to compare versions.
    OldServer,
}

/// Passes gRPC calls on to a server.
struct Relay {
    url: String,
    disguise: Arc<Mutex<Disguise>>,
    _runtime: Runtime,
}

impl Relay {
    fn to(cluster: &TestCluster) -> Self {
        let (runtime, disguise) = (Runtime::new().expect("a runtime"), Arc::new(Mutex::new(Disguise::Nothing)));
        let entered = runtime.enter();
        let server = Endpoint::from_shared(cluster.endpoints[0].clone()).expect("a URL");
        let (plain, old) = (server.connect_lazy(), server.user_agent("braid/0.1.0").expect("a header").connect_lazy());
        let current = Arc::clone(&disguise);
        let pass_on = move |mut request: Request| {
            let agent = request.headers_mut().remove(USER_AGENT);
            let has_version = agent.is_some_and(|agent| agent.as_bytes().starts_with(COMMAND_AGENT.as_bytes()));
            let disguise = *current.lock();
            let mut channel = if has_version && disguise == Disguise::OldCommand { old.clone() } else { plain.clone() };
            async move {
                if disguise == Disguise::OldServer && request.uri().path() == "/braid.Version/Check" {
                    return Status::unimplemented("").into_http::<Body>();
                }
                std::future::poll_fn(|context| channel.poll_ready(context)).await.expect("it is open");
                channel.call(request.map(Body::new)).await.expect("the server runs")
            }
        };
        let incoming = TcpIncoming::bind("127.0.0.1:0".parse().expect("an address")).expect("a free port");
        let url = format!("http://{}", incoming.local_addr().expect("it is bound"));
        let routes = Routes::from(Router::new().fallback(pass_on));
        runtime.spawn(Server::builder().add_routes(routes).serve_with_incoming(incoming));
        drop(entered);
        Self { url, disguise, _runtime: runtime }
    }

    fn set(&self, disguise: Disguise) {
        *self.disguise.lock() = disguise;
    }
}

fn both_versions() -> String {
    format!("the command has version 0.1 and the server has {}", Release::CURRENT)
}

#[test]
fn commands_and_servers_of_distant_releases_change_nothing() {
    let cluster = TestCluster::dev(&[]);
    let (server, relay, dest) = (Etcdctl::of(&cluster), Relay::to(&cluster), cluster.path("backups"));
    let run = |args: &[&str]| command_outcome(command(args).args(["--endpoints", &relay.url]));
    server.put("a", "saved");
    says(&mut command(&["backup", "create", &dest, "--endpoints", &relay.url]));
    server.put("a", "later");
    let listed = || says(&mut command(&["backup", "list", "--simple", &dest]));
    let before = listed();
    let restore_prefix = ["restore", &dest, "--prefix", "a", "--yes"];
    let too_old = format!("this command has version {}, and needs at least {}", Release::CURRENT, Release::PREVIOUS);
    for (disguise, error) in [(Disguise::OldCommand, both_versions()), (Disguise::OldServer, too_old)] {
        relay.set(disguise);
        for args in [&["backup", "create", &dest][..], &["restore", &dest], &restore_prefix, &["admin", "usage"]] {
            let (done, said) = run(args);
            assert!(!done && said.contains(&error), "{args:?}: {said}");
        }
    }
    relay.set(Disguise::OldCommand);
    let (done, said) = run(&["admin", "region", "split", "--key", "m"]);
    assert!(!done && said.contains(&both_versions()), "{said}");
    assert_eq!((server.lines(&["get", "a", "--print-value-only"]), listed()), (vec!["later".to_owned()], before));

    relay.set(Disguise::Nothing);
    let (done, said) = run(&restore_prefix);
    assert!(done, "{said}");
    assert_eq!(server.lines(&["get", "a", "--print-value-only"]), ["saved"]);
}

/// Otherwise its supervisor would not show that nothing is saved any more.
#[test]
fn following_commands_exit_when_their_servers_are_upgraded_too_far() {
    let clusters = [TestCluster::dev(&[]), TestCluster::dev(&[])];
    let ([primary, standby], dest) = (clusters.each_ref().map(Relay::to), clusters[0].path("backups"));
    std::fs::create_dir(&dest).expect("there is room");
    let start = |name, args: &[&str]| {
        ChildProcess::start(spec(Path::new(&clusters[0].path("")), name, texts(args))).expect("it starts")
    };
    let mut commands = [
        start("backup", &["backup", "follow", &dest, "--every", "1s", "--endpoints", &primary.url]),
        start("standby", &["restore", &dest, "--follow", "--endpoints", &standby.url]),
    ];
    // An incremental backup shows that the command is past its start.
    wait_for("changes to be followed", || {
        commands.iter_mut().for_each(must_run);
        Etcdctl::of(&clusters[0]).put("a", "1");
        let (_, listed) = command_outcome(&mut command(&["backup", "list", "--simple", &dest]));
        (listed.lines().count() > 2 && commands[1].log_tail(50).contains("loading")).then_some(())
    });
    for (relay, command) in [primary, standby].iter().zip(&mut commands) {
        relay.set(Disguise::OldCommand);
        let status = wait_for("the command to exit", || command.exit_status().expect("it can be asked"));
        let said = command.log_tail(5);
        assert!(!status.success() && said.contains(&both_versions()), "{status}: {said}");
    }
}
