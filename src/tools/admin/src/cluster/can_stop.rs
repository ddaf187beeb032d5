//! `braid admin can-stop`: selects processes, and prints placement's verdict on stopping them.

use anyhow::{Result, bail, ensure};
use braid_control::pb::dry_run_request::Order;
use braid_control::pb::{HealthRequest, MemberState, Processes, StopProcesses};
use serde::Serialize;

use crate::args::CanStopArgs;
use crate::args::store::StoreSelector;
use crate::args::types::OutputFormat;
use crate::connection::{AdminSession, CHANGE_TIMEOUT};
use crate::dry_run;
use crate::follow::{TaskState, follow};
use crate::output::{CommandOutput, print};
use crate::stderr::print_stderr;
use crate::store::list::{self, StoreList};

#[derive(Debug, Serialize)]
struct StopVerdict {
    can_stop: bool,
    /// Why not.
    waits_for: Vec<String>,
    /// The processes, in words.
    #[serde(skip)]
    subject: String,
    /// How many regions would lose their quorum.
    #[serde(skip)]
    regions: u32,
    /// The cluster is configured without the redundancy, so waiting does not help.
    #[serde(skip)]
    is_final: bool,
    /// The entries of `--without` that `--allow-unknown` has left out.
    #[serde(skip)]
    unknown: Vec<String>,
}

pub async fn run(connection: &mut AdminSession, output: OutputFormat, args: &CanStopArgs) -> Result<()> {
    let verdict = match args.wait {
        true => wait(connection, output, args).await?,
        false => ask(connection, args).await??,
    };
    for name in &verdict.unknown {
        print_stderr(format_args!("note: --without {name} has no effect, because the cluster has no such process\n"));
    }
    print(output, &verdict)?;
    ensure!(verdict.can_stop, "cannot stop {} now", verdict.subject);
    Ok(())
}

/// Returns the first answer that is yes or final. Placement may have no leader meanwhile, also at first.
async fn wait(connection: &mut AdminSession, output: OutputFormat, args: &CanStopArgs) -> Result<StopVerdict> {
    let (mut regions_max, what) = (0, format!("the wait to stop {}", subject(&args.names)));
    let ended = follow(connection, output, args.timeout, &what, async |connection: &mut AdminSession| {
        Ok(match ask(connection, args).await? {
            Ok(verdict) if !verdict.can_stop && !verdict.is_final => {
                regions_max = verdict.regions.max(regions_max);
                let share = f64::from(regions_max - verdict.regions) / f64::from(regions_max.max(1));
                TaskState::Running { share, said: verdict.waits_for.join("; "), has_estimate: false }
            }
            ended => TaskState::Ended(ended),
        })
    });
    ended.await?
}

/// The outer error may pass. The inner one is a mistake in `args`.
async fn ask(connection: &mut AdminSession, args: &CanStopArgs) -> Result<Result<StopVerdict>> {
    let (stores, members) = (list::run(connection).await?, connection.query(HealthRequest {}).await?.members);
    let (order, unknown) = match (ProcessNames { stores, members }).order(args) {
        Ok(selected) => selected,
        Err(mistake) => return Ok(Err(mistake)),
    };
    // Placement waits for fresh reports, which a short --command-timeout would not allow.
    connection.extend_timeout(CHANGE_TIMEOUT).await?;
    let verdict = dry_run::ask(connection, Order::Stop(order)).await?;
    ensure!(verdict.failed.is_empty(), "{}", verdict.failed);
    Ok(Ok(StopVerdict {
        can_stop: verdict.risks.is_empty(),
        subject: subject(&args.names),
        regions: verdict.risks.iter().map(|risk| risk.regions).sum(),
        is_final: verdict.risks.iter().any(|risk| risk.is_permanent),
        waits_for: verdict.risks.into_iter().map(|risk| risk.text).collect(),
        unknown,
    }))
}

fn subject(names: &[StoreSelector]) -> String {
    let name = |which: &StoreSelector| match which {
        StoreSelector::Name(name) => name.clone(),
        other => other.to_string(),
    };
    if names.is_empty() { "any one process".to_owned() } else { Vec::from_iter(names.iter().map(name)).join(" and ") }
}

impl CommandOutput for StopVerdict {
    fn text(&self) -> String {
        match self.can_stop {
            true => format!("{} can be stopped now\n", self.subject),
            false => self.waits_for.join("\n") + "\n",
        }
    }
}

/// The stores and members that an administrator can name.
struct ProcessNames {
    stores: StoreList,
    members: Vec<MemberState>,
}

impl ProcessNames {
    /// The processes in `args`, and the entries of `--without` that `--allow-unknown` leaves out.
    fn order(&self, args: &CanStopArgs) -> Result<(StopProcesses, Vec<String>)> {
        let (mut stopped, mut without, mut unknown) = (Processes::default(), Processes::default(), Vec::new());
        for which in &args.names {
            ensure!(self.select(which, &mut stopped)?, "{}", no_such_process(which));
        }
        for which in &args.without {
            if !self.select(which, &mut without)? {
                ensure!(args.allow_unknown, "--without: {}; --allow-unknown leaves it out", no_such_process(which));
                unknown.push(which.to_string());
            }
        }
        Ok((StopProcesses { stopped: Some(stopped), without: Some(without) }, unknown))
    }

    /// Adds the process that `which` means to `selected`, and returns whether there is one. Fails if `which` may mean several.
    fn select(&self, which: &StoreSelector, selected: &mut Processes) -> Result<bool> {
        let stores = self.stores.matching(which);
        let members: Vec<&MemberState> = self.members.iter().filter(|member| is_meant(which, member)).collect();
        // A server that has lost its directory has two stores with its name and address, until the old one is removed.
        let is_one_name = stores.windows(2).all(|pair| pair[0].name == pair[1].name);
        if !is_one_name {
            self.stores.resolve(which)?;
        }
        if let (Some(store), Some(member)) = (stores.iter().find(|store| !store.is_removed()), members.first())
            && store.name != member.name
            && store.peer_addr != member.peer_addr
        {
            let (title, id, name) = (store.title(), store.id, &member.name);
            bail!("{which} may be {title} or the member {name}: select one with id={id} or name={name}");
        }
        selected.store_ids.extend(stores.iter().map(|store| store.id));
        selected.member_ids.extend(members.iter().map(|member| member.member_id));
        Ok(!stores.is_empty() || !members.is_empty())
    }
}

/// Whether `which` is a member's name, its peer URL, or its id as `member list` prints it.
fn is_meant(which: &StoreSelector, member: &MemberState) -> bool {
    match which {
        StoreSelector::Id(_) => false,
        StoreSelector::Name(name) => member.name == *name,
        StoreSelector::Either(text) => {
            member.name == *text
                || StoreSelector::address_of(text) == member.peer_addr
                || u64::from_str_radix(text, 16) == Ok(member.member_id)
        }
    }
}

fn no_such_process(which: &StoreSelector) -> String {
    format!(
        "there is no server, store or placement member {which}; `braid admin store list` and `member list` show their names, ids and \
         peer addresses, and no quorum depends on a proxy"
    )
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::args::types::Url;
    use crate::store::view::StoreStateView;
    use crate::store::view::tests::store;

    fn args(names: &[&str], without: &[&str]) -> CanStopArgs {
        let parse = |texts: &[&str]| texts.iter().map(|text| text.parse().unwrap()).collect();
        CanStopArgs { names: parse(names), without: parse(without), allow_unknown: false, wait: false, timeout: None }
    }

    /// Servers with these names. The first has the store s1, the member a1 and the address `h1:2380`.
    fn servers(names: [&str; 3]) -> ProcessNames {
        let numbered = || (1_u64..).zip(names).map(|(id, name)| (id, name.to_owned(), format!("h{id}:2380")));
        let stores =
            numbered().map(|(id, name, peer_addr)| StoreStateView { name, peer_addr, ..store(id, "up", None) });
        let members = numbered().map(|(id, name, peer_addr)| MemberState {
            member_id: 0xa0 + id,
            name,
            peer_addr,
            ..MemberState::default()
        });
        ProcessNames {
            stores: StoreList { stores: stores.collect(), ..StoreList::default() },
            members: members.collect(),
        }
    }

    #[test]
    fn names_ids_and_urls_select_a_server_in_both_lists() {
        let cluster = servers(["n1", "n2", "n3"]);
        for text in ["n2", " n2", "name=n2", "s2", "id=2", "a2", "00000000000000a2", "h2:2380", "https://h2:2380/"] {
            let (order, _) = cluster.order(&args(&[text], &[text])).unwrap();
            assert_eq!(order.stopped, order.without);
            let Processes { store_ids, member_ids } = order.stopped.unwrap();
            let numbers: Vec<u64> = store_ids.into_iter().chain(member_ids.into_iter().map(|id| id - 0xa0)).collect();
            assert!(!numbers.is_empty() && numbers.iter().all(|number| *number == 2), "{text}: {numbers:?}");
        }
    }

    #[test]
    fn a_text_that_may_mean_two_servers_is_rejected() {
        let mut cluster = servers(["s2", "s1", "s3"]);
        let error = cluster.order(&args(&["s1"], &[])).unwrap_err().to_string();
        assert_eq!(error, "s1 may be s2 (s1) or s1 (s2): select one with id=1 or id=2");
        assert!(cluster.order(&args(&["s3", "name=s1"], &["id=1"])).is_ok());
        cluster.stores.stores.remove(1);
        let error = cluster.order(&args(&[], &["s1"])).unwrap_err().to_string();
        assert_eq!(error, "s1 may be s2 (s1) or the member s1: select one with id=1 or name=s1");
    }

    #[test]
    fn an_unknown_process_is_left_out_only_on_request() {
        let (cluster, typo) = (servers(["n1", "n2", "n3"]), args(&["n1"], &["n9", "n2"]));
        let error = cluster.order(&typo).unwrap_err().to_string();
        assert!(error.starts_with("--without: there is no server, store or placement member n9;"), "{error}");
        let (order, unknown) = cluster.order(&CanStopArgs { allow_unknown: true, ..typo }).unwrap();
        assert_eq!((order.without.unwrap().store_ids, unknown), (vec![2], vec!["n9".to_owned()]));
        assert!(cluster.order(&CanStopArgs { allow_unknown: true, ..args(&["n9"], &[]) }).is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn the_wait_outlasts_a_cluster_that_does_not_respond_at_first() {
        let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = Url::of_address(silent.local_addr().unwrap().to_string());
        let mut connection = AdminSession::to(&[url], Duration::from_secs(10));
        let args = CanStopArgs { wait: true, timeout: Some(30), ..args(&["n1"], &[]) };
        let error = run(&mut connection, OutputFormat::Json, &args).await.unwrap_err().to_string();
        assert!(error.starts_with("the wait to stop n1 has not finished after 30 s"), "{error}");
    }
}
