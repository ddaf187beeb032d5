//! Takes the guards that the flags of a process lack from the members of its cluster.
//!
//! 1. At its start, the process applies what its folder has saved, and asks the members. Any member answers, with or without a leader.
//! 2. A process with a new folder, or none, waits for an answer before it serves. It saves the guards before the folder belongs to the
//!    cluster.
//! 3. It keeps asking, because revocation lists change, and members are restarted with other flags.
//!
//! A guard is replaced, but never dropped: the folder has those of the flags too, so a cluster stays closed when a flag is forgotten.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use braid_common::guards;
use braid_common::pool::Peer;
use braid_member::folder::{self, Folder};
use braid_placement_client::CLUSTER_KEY;
use braid_proto::elections::plus_round_trips;
use braid_proto::id::ClusterId;
use braid_proto::pb::{Guard, GuardKind, Guards};
use braid_tls::error_text;
use braid_world::backoff::Backoff;
use futures::future::join_all;
use prost::Message as _;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::Security;

/// Pause between two questions of a running process.
const INTERVAL: Duration = Duration::from_secs(5);
/// Pause while no member has answered.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), INTERVAL);

/// Time limit for answers that a start can do without: members that are gone must not delay it.
const SHORT_TIMEOUT: Duration = Duration::from_millis(300);

/// See the module documentation.
pub struct Inheritance {
    security: Security,
    /// The kinds that the flags lack.
    wanted: Vec<GuardKind>,
    /// The inherited guards in force.
    held: Vec<Guard>,
    /// The data folder, if there is one, and whether its file has the guards in force.
    folder: Option<PathBuf>,
    is_saved: bool,
    /// Whether the process has not been part of the cluster before this start.
    is_new: bool,
    /// Once it is known, members of other clusters refuse the questions.
    cluster: Option<ClusterId>,
}

/// What the members have said, in the order of their addresses.
#[derive(Default)]
struct Answers {
    /// Those that have answered.
    members: Vec<String>,
    guards: Vec<Guards>,
    /// Why the others have not answered.
    failures: Vec<String>,
}

impl Inheritance {
    /// Applies what `folder` has saved.
    pub fn recall(security: &Security, folder: Option<&Folder>) -> Result<Self> {
        let mut this = Self {
            security: security.clone(),
            wanted: security.inheritable(),
            held: Vec::new(),
            folder: folder.map(|folder| folder.path().to_owned()),
            is_saved: security.guards(false) == Guards::default(),
            is_new: folder.is_none_or(|folder| folder.identity().is_none()),
            cluster: folder.and_then(|folder| folder.identity()?.cluster_id()),
        };
        let Some(folder) = folder.filter(|_| !this.wanted.is_empty()) else { return Ok(this) };
        let mut recall = || {
            let saved = Guards::decode(folder::guards::recall(folder)?.as_slice())?.lists;
            let saved = saved.into_iter().map(|guard| Guard { is_inherited: true, ..guard });
            this.hold(saved.filter(|guard| this.wanted.contains(&guard.kind())).collect())
        };
        recall().with_context(|| {
            let file = folder.path().join(folder::guards::FILE);
            format!("cannot use {}; delete it, and start the process while a member is running", file.display())
        })?;
        Ok(this)
    }

    /// Treats the process as new if its folder has never saved guards, as one of 0.2.0. A member cannot wait like that: the others may be
    /// lost.
    pub fn required(self) -> Self {
        let has_file = self.folder.as_ref().is_some_and(|folder| folder.join(folder::guards::FILE).exists());
        Self { is_new: self.is_new || !has_file, ..self }
    }

    /// Sets the cluster of the process.
    pub fn belong_to(&mut self, cluster: ClusterId) {
        self.cluster = Some(cluster);
    }

    /// Asks the members at these addresses once, and takes what those say that answer quickly.
    pub async fn ask(&mut self, members: Vec<String>) {
        self.try_round(members, plus_round_trips(SHORT_TIMEOUT)).await;
    }

    /// The same, but a new process asks until one of them has answered.
    pub async fn learn(&mut self, members: Vec<String>) -> Result<()> {
        if !self.is_new {
            self.ask(members).await;
            return Ok(());
        }
        let mut backoff = BACKOFF;
        while let Some(error) = self.round(members.clone(), Duration::MAX).await? {
            warn!(error, "waiting for a placement member to say which certificates the cluster refuses");
            sleep(backoff.advance()).await;
        }
        Ok(())
    }

    /// Keeps asking, until the process ends.
    pub fn follow(mut self, members: impl Fn() -> Vec<String> + Send + 'static) {
        if self.wanted.is_empty() {
            return;
        }
        tokio::spawn(async move {
            loop {
                let members = members();
                self.try_round(members, Duration::MAX).await;
                sleep(INTERVAL).await;
            }
        });
    }

    async fn try_round(&mut self, members: Vec<String>, limit: Duration) {
        if let Err(error) = self.round(members, limit).await {
            warn!(error = format!("{error:#}"), "cannot inherit the guards of the members now");
        }
    }

    /// Asks, applies and saves. Returns the reasons if the guards could not be had. `limit` shortens the usual wait for an answer.
    async fn round(&mut self, mut members: Vec<String>, limit: Duration) -> Result<Option<String>> {
        if self.wanted.is_empty() || members.is_empty() {
            self.save().await?;
            return Ok(None);
        }
        members.sort();
        members.dedup();
        let mut answers = self.ask_all(&members, false, limit).await;
        if choose(&self.wanted, &self.held, &answers.guards).iter().any(lacks_contents) {
            answers = self.ask_all(&answers.members, true, Duration::MAX).await;
            if !answers.failures.is_empty() {
                return Ok(Some(answers.failures.join("; ")));
            }
        }
        let chosen = choose(&self.wanted, &self.held, &answers.guards);
        if chosen != self.held {
            self.hold(chosen)?;
        }
        if answers.guards.is_empty() {
            return Ok(Some(answers.failures.join("; ")));
        }
        self.save().await?;
        Ok(None)
    }

    async fn ask_all(&self, members: &[String], with_revoked: bool, limit: Duration) -> Answers {
        let asked = members.iter().map(|member| {
            let mut question = guards::question(with_revoked);
            if let Some(cluster) = self.cluster {
                question.metadata_mut().insert(CLUSTER_KEY, cluster.to_string().parse().expect("an id is ASCII"));
            }
            async move {
                let answer = timeout(limit, guards::ask(Peer::at(member).link(), question)).await;
                match answer.map_err(|_| "no answer".to_owned())? {
                    Ok(guards) => Ok(guards.unwrap_or_default()),
                    Err(status) => Err(error_text::of_call(&status).unwrap_or_else(|| status.message().to_owned())),
                }
            }
        });
        let mut answers = Answers::default();
        for (member, answer) in members.iter().zip(join_all(asked).await) {
            match answer {
                Ok(guards) => {
                    answers.members.push(member.clone());
                    answers.guards.push(guards);
                }
                Err(why) => answers.failures.push(format!("{member}: {why}")),
            }
        }
        answers
    }

    fn hold(&mut self, guards: Vec<Guard>) -> Result<()> {
        self.security.inherit(&guards)?;
        for guard in guards.iter().filter(|guard| !self.held.contains(guard)) {
            let names = guard.has_names().then(|| [&guard.common_names[..], &guard.hosts].concat().join(","));
            info!(flag = guard.flag(), names, "this process lacks a flag, and applies the list of the members instead");
        }
        (self.held, self.is_saved) = (guards, false);
        Ok(())
    }

    async fn save(&mut self) -> Result<()> {
        let Some(folder) = self.folder.clone().filter(|_| !self.is_saved) else { return Ok(()) };
        let contents = Guards { lacking: Vec::new(), ..self.security.guards(true) }.encode_to_vec();
        let file = folder.join(folder::guards::FILE);
        let written = spawn_blocking(move || folder::guards::write(&folder, &contents)).await?;
        written.map_err(|error| anyhow!("cannot write {}: {error}", file.display()))?;
        self.is_saved = true;
        Ok(())
    }
}

/// For each wanted kind: the guard of the first member that has it by a flag, with the names of other such members. Otherwise the one that
/// is held, which may be newer than what other processes have inherited. Otherwise one of those.
fn choose(wanted: &[GuardKind], held: &[Guard], answers: &[Guards]) -> Vec<Guard> {
    let of_kind = |kind: &GuardKind| {
        let offered = answers.iter().flat_map(|answer| &answer.lists);
        let mut offered = offered.filter(|guard| guard.kind() == *kind && (guard.has_names() || guard.digest != 0));
        let held = held.iter().find(|guard| guard.kind() == *kind);
        let chosen = offered.clone().find(|guard| !guard.is_inherited).or(held).or_else(|| offered.next())?;
        let chosen = held.filter(|held| held.digest != 0 && held.digest == chosen.digest).unwrap_or(chosen);
        let mut chosen = Guard { is_inherited: true, ..chosen.clone() };
        // Members of 0.2.0 may each list only the others.
        let flagged = answers.iter().flat_map(|answer| &answer.lists).filter(|guard| !guard.is_inherited);
        for guard in flagged.filter(|guard| *kind == GuardKind::PeerNames && guard.kind() == *kind) {
            for (all, more) in [(&mut chosen.common_names, &guard.common_names), (&mut chosen.hosts, &guard.hosts)] {
                let new: Vec<_> = more.iter().filter(|name| !all.contains(name)).cloned().collect();
                all.extend(new);
            }
        }
        Some(chosen)
    };
    wanted.iter().filter_map(of_kind).collect()
}

/// Whether it stands for revocation lists that were not sent.
fn lacks_contents(guard: &Guard) -> bool {
    guard.digest != 0 && guard.revoked.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn told(guards: &[&Guard]) -> Vec<Guards> {
        guards.iter().map(|guard| Guards { lists: vec![(*guard).clone()], lacking: Vec::new() }).collect()
    }

    #[test]
    fn a_flag_of_a_member_counts_most_and_no_guard_is_dropped() {
        let names =
            |name: &str, is_inherited| Guard { common_names: vec![name.to_owned()], is_inherited, ..Guard::default() };
        let (flag, held, handed_on) = (names("flag", false), [names("held", true)], names("handed on", true));
        let chosen = |held: &[Guard], answers: &[&Guard]| choose(&[GuardKind::PeerNames], held, &told(answers));
        assert_eq!(chosen(&held, &[&handed_on, &flag]), [names("flag", true)]);
        assert_eq!(chosen(&held, &[&handed_on]), held);
        assert_eq!(chosen(&held, &[]), held);
        assert_eq!(chosen(&[], &[&handed_on]), [names("handed on", true)]);
        assert_eq!(chosen(&held, &[&flag, &names("other", false), &flag])[0].common_names, ["flag", "other"]);
        assert_eq!(choose(&[GuardKind::ClientNames], &[], &told(&[&flag])), []);
    }

    #[test]
    fn revocation_lists_are_fetched_only_when_they_have_changed() {
        let list = |digest| Guard { kind: GuardKind::PeerRevoked.into(), digest, ..Guard::default() };
        let held = [Guard { revoked: vec!["list".into()], is_inherited: true, ..list(1) }];
        let chosen = |digest| choose(&[GuardKind::PeerRevoked], &held, &told(&[&list(digest)]));
        assert_eq!(chosen(1), held);
        assert!(lacks_contents(&chosen(2)[0]));
        assert_eq!(chosen(0), held, "a member of an older version cannot send its own");
    }
}
